"""Catches the signals that stop work, for two kinds of listeners. The client sets signal handlers nowhere else.

| listener | signals | the signal does not kill the program | if the signal is ignored |
|---|---|---|---|
| `caught`, for `stoppable` | SIGTERM, SIGUSR1 | until the work has saved, however often it comes | it is caught |
| `listening`, for `Jobs.work` | SIGTERM, Ctrl-C | the first time only | it stays ignored |

One handler serves both, and replaces the program's handler only while a listener needs it. The program's own Python
handlers still get the signals. Those of asyncio's `add_signal_handler` need no forwarding, because the interpreter
wakes their loop whichever handler is set.

A forked child gets the program's handlers back, so importing this module adds hooks to each fork.
"""

import atexit
import os
import signal
import threading
import time
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Callable, Final, Iterable, Iterator

from raftkv.client.process import signal_arrivals
from raftkv.client.process.signal_actions import is_default, read_action, write_action

SIGNALS: Final = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGUSR1") if hasattr(signal, name))
"""The signals of `caught`."""
WORKER_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
"""The signals of `listening`."""
ALL_SIGNALS: Final = (signal.SIGINT, *SIGNALS)
REPORT_S: Final = 10.0
"""For how long a repeated signal is still ignored after the save, so that the process can give its claims back."""
WAKE_UP: Final = getattr(signal, "SIGURG", 0)
"""A signal without an effect, which interrupts a wait of the main thread so that it runs the pending handlers."""
WAKE_UP_INTERVAL_S: Final = 0.5

_blocks: list[Callable[[], None]] = []
"""The listeners of `caught`."""
_workers: dict[Callable[[], None], bool] = {}
"""The listeners of `listening`, each with whether it runs in the main thread. Only that thread can set handlers."""
_awaits_first_signal = False
"""Whether a listener of `listening` runs in the main thread, and has not got a signal yet."""
_is_received = False
_ignored_until = 0.0
_woken_at = 0.0
_forking = threading.local()
_child_hooks: list[Callable[[], None]] = []


class _Handler:
    """Notifies the listeners of a signal, and passes it on to `former`, the handler that it has replaced."""

    def __init__(self, number: int) -> None:
        former = signal.getsignal(number)
        self.former: Any = signal.SIG_DFL if former is None else former
        self._former_action = read_action(number)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_for_blocks = _is_for_blocks(number)
        if is_for_blocks:
            _notify_blocks()
        if number in WORKER_SIGNALS and _notify_workers() and _ends_program(self.former):
            return  # The jobs have to finish first.
        if is_for_blocks:
            if callable(self.former):
                with suppress(SystemExit):  # The program exits after the save instead.
                    self.former(number, frame)
        # There may be no listener any more, if the program has kept this handler and set it again later.
        elif callable(self.former):
            self.former(number, frame)
        elif self.former == signal.SIG_DFL:
            self.restore(number)
            signal.raise_signal(number)

    def is_needed(self, number: int) -> bool:
        is_for_workers = _awaits_first_signal and number in WORKER_SIGNALS and self.former != signal.SIG_IGN
        return is_for_workers or _is_for_blocks(number)

    def restore(self, number: int) -> None:
        signal.signal(number, self.former)
        write_action(number, self._former_action)  # The real handler may have been one that Python does not know.


def _install(number: int) -> None:
    if not isinstance(signal.getsignal(number), _Handler):
        signal.signal(number, _Handler(number))


def _restore_unneeded(numbers: Iterable[int]) -> None:
    """Give these signals back to the program if no listener needs them. A handler that it has set meanwhile stays."""
    for number in numbers:
        while isinstance(handler := signal.getsignal(number), _Handler) and not handler.is_needed(number):
            handler.restore(number)


# The listeners for `Jobs.work`.


@contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` at the first signal during the block. The second signal does what it would do without the block.

    Outside the main thread, this works only while the main thread is in such a block too.
    """
    global _awaits_first_signal
    is_main = threading.current_thread() is threading.main_thread()
    _workers[listener] = is_main
    try:
        if is_main:
            _awaits_first_signal = True
            for number in WORKER_SIGNALS:
                # A shell starts background commands with SIGINT ignored, so that Ctrl-C does not kill them.
                if signal.getsignal(number) != signal.SIG_IGN:
                    # On shutdown, uvicorn restores the handler that it found at its start, and raises the signal again.
                    # So `work` must start before the server, or the default handler kills the process.
                    _install(number)
        yield
    finally:
        _workers.pop(listener, None)
        if is_main and not _has_main_worker():
            _awaits_first_signal = False
            _restore_unneeded(WORKER_SIGNALS)


def _has_main_worker() -> bool:
    return any(list(_workers.values()))  # Other threads can change the dictionary meanwhile.


def _notify_workers() -> bool:
    """Stop the calls of `work`, and leave the next signal to the program. Returns whether there were any."""
    global _awaits_first_signal
    _awaits_first_signal = False
    _restore_unneeded(WORKER_SIGNALS)
    listeners = list(_workers) if _has_main_worker() else []
    for listener in listeners:
        listener()
    return bool(listeners)


def _ends_program(handler: Any) -> bool:
    """Whether `handler` is the default handler of the system, of Python or of `asyncio.run`."""
    module = getattr(getattr(handler, "func", None), "__module__", "")
    return handler in (signal.SIG_DFL, signal.default_int_handler) or module == "asyncio.runners"


# The listeners for `stoppable`.


@contextmanager
def caught(listener: Callable[[], None], *, reports_later: bool) -> Iterator[None]:
    """Call `listener` at each signal during the block. Only the main thread can use this.

    With `reports_later`, a signal that has arrived is ignored for REPORT_S after the block.
    """
    global _is_received, _ignored_until
    process_id = os.getpid()
    _blocks.append(listener)
    try:
        make_main_thread_wakeable()
        keep_catching()
        if len(_blocks) == 1:
            signal_arrivals.start_recording()
        yield
    finally:
        if os.getpid() == process_id:
            _ignored_until = time.monotonic() + REPORT_S if _is_received and reports_later else 0.0
            _blocks.remove(listener)
            if not _blocks:
                _is_received = False
                signal_arrivals.stop_recording()
                _restore_unneeded(SIGNALS)


def keep_catching() -> None:
    """See that the signals still reach the listeners of `caught`. Any thread can call this, as often as it likes."""
    global _woken_at
    if not _blocks:
        return
    if threading.current_thread() is threading.main_thread():
        for number in SIGNALS:  # A framework may have set its own handler meanwhile.
            _install(number)
        if signal_arrivals.pop_any(SIGNALS):  # Such a handler may have let the work return early.
            _notify_blocks()
    elif time.monotonic() >= _woken_at + WAKE_UP_INTERVAL_S:
        # The kernel can deliver a signal to any thread. A main thread that waits for a lock does not notice that.
        _woken_at = time.monotonic()
        wake_main_thread()


def is_catching() -> bool:
    return bool(_blocks)


def is_received() -> bool:
    """Whether a signal has arrived during the outermost open block of `caught`."""
    return _is_received


def _is_for_blocks(number: int) -> bool:
    return number in SIGNALS and (bool(_blocks) or time.monotonic() < _ignored_until)


def _notify_blocks() -> None:
    global _is_received
    _is_received = bool(_blocks)
    for listener in _blocks:
        listener()


def make_main_thread_wakeable() -> None:
    if WAKE_UP and is_default(WAKE_UP):
        signal.signal(WAKE_UP, _do_nothing)


def wake_main_thread() -> None:
    if WAKE_UP and signal.getsignal(WAKE_UP) is _do_nothing:
        signal.pthread_kill(threading.main_thread().ident or 0, WAKE_UP)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    pass


# The exit of the program, and its forks.


def ignore_until_exit() -> None:
    """Keep the exit code at a repeated signal, such as that of srun, although the interpreter resets its handlers."""
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)


class _KeepsExitCode:
    """Calls `ignore_until_exit` at the last moment, if the program has just been stopped.

    `atexit` drops this object only after it has called all of its functions. So a program that hangs in one of those
    can still be terminated.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        if time.monotonic() < _ignored_until:
            ignore_until_exit()


def run_in_child(hook: Callable[[], None]) -> None:
    """Call `hook` in each forked child, before a signal can reach that."""
    _child_hooks.append(hook)


def _before_fork() -> None:
    # Python drops a signal that reaches a new child while the child still has a Python handler. So block the signals
    # during the fork: a blocked signal stays pending.
    is_replaced = any(isinstance(signal.getsignal(number), _Handler) for number in ALL_SIGNALS)
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, ALL_SIGNALS) if is_replaced else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    global _awaits_first_signal, _is_received, _ignored_until
    _blocks.clear()
    _workers.clear()
    _awaits_first_signal = False
    _is_received = False
    _ignored_until = 0.0
    signal_arrivals.stop_recording()  # A signal to the child is none to its parent.
    for hook in _child_hooks:
        hook()
    _restore_unneeded(ALL_SIGNALS)
    _after_fork()


atexit.register(_KeepsExitCode())
if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
