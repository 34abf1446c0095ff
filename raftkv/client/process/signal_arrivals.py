"""Notices a signal although the program has set a handler of its own for it.

The interpreter writes the number of each signal into its wake-up descriptor, whichever handler is set. It has only one
such descriptor. If an event loop uses that, the loop keeps it, and nothing is noticed here.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import Final, Iterable

PIPE_BYTES: Final = 65_536

_pipe: tuple[int, int] | None = None


def start_recording() -> None:
    """Only the main thread can call this."""
    global _pipe
    if sys.platform == "win32":  # It takes only sockets.
        return
    _pipe = os.pipe()
    for end in _pipe:
        os.set_blocking(end, False)
    if (former := signal.set_wakeup_fd(_pipe[1], warn_on_full_buffer=False)) != -1:
        signal.set_wakeup_fd(former, warn_on_full_buffer=False)


def pop_any(numbers: Iterable[int]) -> bool:
    """Whether one of these signals has arrived since the last call. All recorded signals are then forgotten."""
    with suppress(BlockingIOError):
        return _pipe is not None and not set(os.read(_pipe[0], PIPE_BYTES)).isdisjoint(numbers)
    return False


def stop_recording() -> None:
    global _pipe
    if _pipe is None:
        return
    if (current := signal.set_wakeup_fd(-1)) != _pipe[1]:
        signal.set_wakeup_fd(current, warn_on_full_buffer=False)
    for end in _pipe:
        os.close(end)
    _pipe = None
