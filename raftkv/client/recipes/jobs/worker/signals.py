"""Notifies all calls of `work` in this process of SIGTERM and Ctrl-C, without taking the signals from the program.

The first signal is also passed on to the program's own handler, if it has one. The second signal does what it would do
without `work`. Handlers from asyncio's `add_signal_handler` need no forwarding, because the interpreter wakes their
loop whichever handler is set. An ignored signal stays ignored. A forked child gets the program's original handlers.
"""

import os
import signal
import threading
from contextlib import contextmanager
from types import FrameType
from typing import Any, Callable, Final, Iterator

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

_listeners: dict[Callable[[], None], bool] = {}
"""Maps each listener to whether it runs in the main thread. Only that thread can set and restore handlers."""
_forking = threading.local()


class _Handler:
    """A signal handler that temporarily replaces the program's handler `former`."""

    def __init__(self, former: Any) -> None:
        self.former = signal.SIG_DFL if former is None else former

    def __call__(self, number: int, frame: FrameType | None) -> None:
        _restore()
        listeners = list(_listeners)
        for listener in listeners:
            listener()
        if listeners and _is_default(self.former):
            return  # the default handler would kill the program before its jobs have finished
        if callable(self.former):
            self.former(number, frame)
        elif self.former == signal.SIG_DFL:  # the program saved this handler and set it again after `work` returned
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)


def _is_default(handler: Any) -> bool:
    """Whether `handler` is the default handler of the system, of Python or of `asyncio.run`."""
    module = getattr(getattr(handler, "func", None), "__module__", "")
    return handler in (signal.SIG_DFL, signal.default_int_handler) or module == "asyncio.runners"


@contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` at the first signal that arrives during the block.

    Outside the main thread, this works only while the main thread has a listener too.
    """
    is_main = threading.current_thread() is threading.main_thread()
    _listeners[listener] = is_main
    try:
        for number in SIGNALS if is_main else ():
            former = signal.getsignal(number)
            # A shell starts background commands with SIGINT ignored, so that Ctrl-C does not kill them.
            if not isinstance(former, _Handler) and former != signal.SIG_IGN:
                # On shutdown, uvicorn restores the handler that it found at its start, and raises the signal again. So
                # `work` must start before the server, or the default handler kills the process.
                signal.signal(number, _Handler(former))
        yield
    finally:
        _listeners.pop(listener, None)
        if is_main and not any(list(_listeners.values())):
            _restore()


def _restore() -> None:
    for number in SIGNALS:
        # A handler that the program has set meanwhile stays.
        if isinstance(handler := signal.getsignal(number), _Handler):
            signal.signal(number, handler.former)


def _before_fork() -> None:
    # Python drops a signal that reaches a new child while the child still has a Python handler. So block the signals
    # during the fork: a blocked signal stays pending.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _listeners else None


def _after_fork() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    _listeners.clear()
    _restore()
    _after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no forks
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
