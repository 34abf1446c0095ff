"""Catches SIGTERM and SIGUSR1 for `stoppable`. The program's own Python handlers get the signals too."""

import atexit
import os
import signal
import sys
import threading
import time
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Callable, Final, Iterator

from raftkv.client.process.signal_actions import is_default
from raftkv.client.process.stand_ins import StandIn, run_in_child

SIGNALS: Final = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGUSR1") if hasattr(signal, name))
REPORT_S: Final = 10.0
"""For how long a repeated signal is still ignored after the save, so that the process can give its claims back."""
WAKE_UP: Final = getattr(signal, "SIGURG", 0)
"""A signal without an effect, which interrupts a wait of the main thread so that it runs the pending handlers."""
WAKE_UP_INTERVAL_S: Final = 0.5
PIPE_BYTES: Final = 65_536

_woken_at = 0.0
_listeners: list[Callable[[], None]] = []
_is_received = False
_ignored_until = 0.0
_arrivals: tuple[int, int] | None = None
"""A pipe into which the interpreter writes the number of each signal, whichever handler is set."""


class _Handler(StandIn):
    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _listeners or time.monotonic() < _ignored_until:
            _notify()
            if callable(self.former):
                with suppress(SystemExit):  # The program exits after the save instead.
                    self.former(number, frame)
        else:
            super().__call__(number, frame)


class _KeepsExitCode:
    """Ignores a repeated signal, such as that of srun, after the interpreter has reset its handlers in order to exit.

    `atexit` drops this object only after it has called all of its functions. So a program that hangs in one of those
    can still be terminated.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        if time.monotonic() < _ignored_until:
            for number in SIGNALS:
                signal.signal(number, signal.SIG_IGN)


def _notify() -> None:
    global _is_received
    _is_received = bool(_listeners)
    for listener in _listeners:
        listener()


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
        make_main_thread_wakeable()
        keep_catching()
        if len(_listeners) == 1:
            _record_arrivals()
        yield
    finally:
        if os.getpid() == process_id:
            stays = _is_received and reports_later
            _ignored_until = time.monotonic() + REPORT_S if stays else 0.0
            _listeners.remove(listener)
            if not _listeners:
                _is_received = False
                _stop_recording()
                if not stays:
                    _Handler.remove(SIGNALS)


def keep_catching() -> None:
    """See that the signals still reach the listeners. Any thread can call this, as often as it likes."""
    global _woken_at
    if not _listeners:
        return
    if threading.current_thread() is threading.main_thread():
        for number in SIGNALS:  # A framework may have set its own handler meanwhile.
            if not isinstance(signal.getsignal(number), _Handler):
                signal.signal(number, _Handler(number))
        if _has_recorded_signal():  # Such a handler may have let the work return early.
            _notify()
    elif time.monotonic() >= _woken_at + WAKE_UP_INTERVAL_S:
        # The kernel can deliver a signal to any thread. A main thread that waits for a lock does not notice that.
        _woken_at = time.monotonic()
        wake_main_thread()


def make_main_thread_wakeable() -> None:
    if WAKE_UP and is_default(WAKE_UP):
        signal.signal(WAKE_UP, _do_nothing)


def wake_main_thread() -> None:
    if WAKE_UP and signal.getsignal(WAKE_UP) is _do_nothing:
        signal.pthread_kill(threading.main_thread().ident or 0, WAKE_UP)


def _do_nothing(number: int, frame: FrameType | None) -> None:
    pass


def _record_arrivals() -> None:
    """The interpreter has only one wake-up descriptor. If an event loop uses it, the loop keeps it."""
    global _arrivals
    if sys.platform == "win32":  # It takes only sockets.
        return
    _arrivals = os.pipe()
    for end in _arrivals:
        os.set_blocking(end, False)
    if (former := signal.set_wakeup_fd(_arrivals[1], warn_on_full_buffer=False)) != -1:
        signal.set_wakeup_fd(former, warn_on_full_buffer=False)


def _has_recorded_signal() -> bool:
    with suppress(BlockingIOError):
        return _arrivals is not None and not set(os.read(_arrivals[0], PIPE_BYTES)).isdisjoint(SIGNALS)
    return False


def _stop_recording() -> None:
    global _arrivals
    if _arrivals is None:
        return
    if (current := signal.set_wakeup_fd(-1)) != _arrivals[1]:
        signal.set_wakeup_fd(current, warn_on_full_buffer=False)
    for end in _arrivals:
        os.close(end)
    _arrivals = None


def _in_child() -> None:
    global _is_received, _ignored_until
    _listeners.clear()
    _is_received = False
    _ignored_until = 0.0
    _stop_recording()  # A signal to the child is none to its parent.


run_in_child(_in_child)
atexit.register(_KeepsExitCode())
