"""Notifies all calls of `work` in this process of SIGTERM and Ctrl-C, without taking the signals from the program.

The first signal is also passed on to the program's own handler, if it has one. The second signal does what it would do
without `work`. Handlers from asyncio's `add_signal_handler` need no forwarding, because the interpreter wakes their
loop whichever handler is set. An ignored signal stays ignored. A forked child gets the program's original handlers.
"""

import signal
import threading
from contextlib import contextmanager
from types import FrameType
from typing import Any, Callable, Final, Iterator

from raftkv.client.process.stand_ins import StandIn, run_in_child

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

_listeners: dict[Callable[[], None], bool] = {}
"""Maps each listener to whether it runs in the main thread. Only that thread can set and restore handlers."""


class _Handler(StandIn):
    def __call__(self, number: int, frame: FrameType | None) -> None:
        _Handler.remove(SIGNALS)
        listeners = list(_listeners)
        for listener in listeners:
            listener()
        if listeners and _is_default(self.former):
            return  # the default handler would kill the program before its jobs have finished
        super().__call__(number, frame)  # also if the program saved this handler, and set it again after `work`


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
                signal.signal(number, _Handler(number))
        yield
    finally:
        _listeners.pop(listener, None)
        if is_main and not any(list(_listeners.values())):
            _Handler.remove(SIGNALS)


run_in_child(_listeners.clear)
