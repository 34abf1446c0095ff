"""Catches SIGTERM and SIGUSR1 for `stoppable`, and keeps forked workers alive until their parent has saved.

The program's own handlers get the signals too. Importing this module adds hooks to each fork.
"""

import _thread
import multiprocessing.util
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Callable, Final, Iterator

from raftkv.client.process import fork

SIGNALS: Final = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGUSR1") if hasattr(signal, name))
REPORT_S: Final = 10.0
"""For how long a repeated signal is still ignored after the save, so that the process can give its claims back."""
WAKE_UP: Final = getattr(signal, "SIGURG", 0)
"""A signal without an effect, which interrupts a wait of the main thread so that it runs the pending handlers."""
WAKE_UP_INTERVAL_S: Final = 0.5

_woken_at = 0.0
_listeners: list[Callable[[], None]] = []
_is_received = False
_ignored_until = 0.0
_forking = threading.local()


class _Handler:
    """A signal handler that temporarily replaces the program's handler `former`."""

    def __init__(self, former: Any) -> None:
        self.former = signal.SIG_DFL if former is None else former

    def __call__(self, number: int, frame: FrameType | None) -> None:
        global _is_received
        if _listeners or time.monotonic() < _ignored_until:
            _is_received = bool(_listeners)
            for listener in _listeners:
                listener()
            if callable(self.former):
                with suppress(SystemExit):  # The program exits after the save instead.
                    self.former(number, frame)
        elif callable(self.former):
            self.former(number, frame)
        elif self.former == signal.SIG_DFL:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


def is_catching() -> bool:
    return bool(_listeners)


def is_received() -> bool:
    """Whether a signal has arrived during the outermost open block of `caught`."""
    return _is_received


@contextmanager
def caught(listener: Callable[[], None], *, reports_later: bool) -> Iterator[None]:
    """Call `listener` at each signal during the block. Only the main thread can use this.

    With `reports_later`, a signal that has arrived is ignored for REPORT_S after the block.
    """
    global _is_received, _ignored_until
    process_id = os.getpid()
    _listeners.append(listener)
    try:
        if WAKE_UP and signal.getsignal(WAKE_UP) == signal.SIG_DFL:
            signal.signal(WAKE_UP, _do_nothing)
        keep_catching()
        yield
    finally:
        if os.getpid() == process_id:
            stays = _is_received and reports_later
            _ignored_until = time.monotonic() + REPORT_S if stays else 0.0
            _listeners.remove(listener)
            if not _listeners:
                _is_received = False
                if not stays:
                    _restore()


def keep_catching() -> None:
    """See that the signals still reach the listeners. Any thread can call this, as often as it likes."""
    global _woken_at
    if not _listeners:
        return
    if threading.current_thread() is threading.main_thread():
        for number in SIGNALS:  # A framework may have set its own handler meanwhile.
            if not isinstance(former := signal.getsignal(number), _Handler):
                signal.signal(number, _Handler(former))
    elif time.monotonic() >= _woken_at + WAKE_UP_INTERVAL_S:
        # The kernel can deliver a signal to any thread. A main thread that waits for a lock does not notice that.
        _woken_at = time.monotonic()
        _wake_main_thread()


def _wake_main_thread() -> None:
    if WAKE_UP and signal.getsignal(WAKE_UP) is _do_nothing:
        signal.pthread_kill(threading.main_thread().ident or 0, WAKE_UP)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    pass


def _restore() -> None:
    for number in SIGNALS:
        # A handler that the program has set meanwhile stays.
        if isinstance(handler := signal.getsignal(number), _Handler):
            signal.signal(number, handler.former)


def _before_fork() -> None:
    # A blocked signal stays pending until the child has its own handlers. Python would otherwise drop it.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _listeners else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    global _is_received, _ignored_until
    _listeners.clear()
    _is_received = False
    _ignored_until = 0.0
    _restore()
    _after_fork()


def _protect_worker(_: object) -> None:
    """Let a child of `multiprocessing` accept the signals only from its parent, for as long as that runs.

    Slurm, systemd and `job claim` signal all processes. The step of a parent whose workers have been killed would fail
    or hang before its next check. Only a blocked signal shows its sender, and bypasses the handler of a DataLoader.
    """
    if getattr(_forking, "mask", None) is not None and hasattr(signal, "sigwaitinfo"):
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        _unblock_for_subprocesses()
        inherited = {int(number): signal.getsignal(number) for number in SIGNALS}
        fork.new_thread("raftkv-signals", _filter_signals, os.getppid(), inherited).start()


def _unblock_for_subprocesses() -> None:
    """A program would inherit the blocked signals, and could not be terminated. `subprocess` has no hook for that."""
    popen: Any = subprocess.Popen
    start = popen.__init__

    def start_unblocked(*arguments: Any, **options: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
        try:
            start(*arguments, **options)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    popen.__init__ = start_unblocked


def _filter_signals(parent: int, inherited: dict[int, Any]) -> None:
    while True:
        info = signal.sigwaitinfo(SIGNALS)
        handler = signal.getsignal(info.si_signo)
        has_own_handler = callable(handler) and handler is not inherited[info.si_signo]
        if info.si_pid not in (parent, os.getpid()) and os.getppid() == parent and not has_own_handler:
            continue
        if (data := sys.modules.get("torch.utils.data")) and data.get_worker_info() and not has_own_handler:
            os._exit(0)  # A DataLoader reports any other exit as an error.
        if callable(handler):
            _thread.interrupt_main(signal.Signals(info.si_signo))
            _wake_main_thread()
        elif handler != signal.SIG_IGN:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
            signal.raise_signal(info.si_signo)


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
    multiprocessing.util.register_after_fork(_protect_worker, _protect_worker)
