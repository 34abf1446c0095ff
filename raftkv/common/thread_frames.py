"""Where the threads of this process are, without the deadlock of `sys._current_frames`.

Before Python 3.11.9, that function can start a garbage collection while it holds the lock of the interpreter's list of
threads. If the collection needs that lock, as it does to free a `threading.local`, the whole process hangs
(python/cpython#106883).
"""

import gc
import operator
import sys
from types import FrameType
from typing import Any, Callable


def innermost_frames() -> dict[int, FrameType]:
    """The frame that each thread runs, by the thread's id."""
    if sys.version_info >= (3, 11, 9) or not gc.isenabled():
        return sys._current_frames()
    # No bytecode runs between the three calls, so neither a thread nor a signal handler finds the collector disabled.
    steps: tuple[Callable[[], Any], ...] = gc.disable, sys._current_frames, gc.enable
    return dict(tuple(map(operator.call, steps))[1])
