"""Runs the command line of raftkv, and records the longest step of its event loop: `loop_steps.py FILE serve ...`.

A step is measured as the CPU time of the loop's thread between two calls of a timer, so other processes do not prolong
it. A garbage collection in another thread is added, because it keeps the interpreter lock.
"""

import asyncio
import gc
import mmap
import struct
import sys
import threading
import time
from pathlib import Path
from typing import Final

TIMER_S: Final = 0.005  # short steps within this time count as one
_SECONDS: Final = struct.Struct("d")


class LongestStep:
    """One number in a file that the member and the benchmark share."""

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(_SECONDS.size)
            self._shared = mmap.mmap(file.fileno(), _SECONDS.size)

    def note(self, step_s: float) -> None:
        if step_s > _SECONDS.unpack(self._shared)[0]:
            self._shared[:] = _SECONDS.pack(step_s)

    def take_s(self) -> float:
        """The longest step since the last call."""
        step_s: float = _SECONDS.unpack(self._shared)[0]
        self._shared[:] = _SECONDS.pack(0)
        return step_s


def measure(loop: asyncio.AbstractEventLoop, longest: LongestStep) -> None:
    began_s, collected_s = time.thread_time(), 0.0
    collection_began_s = 0.0

    def on_collection(phase: str, _: object) -> None:
        nonlocal collection_began_s, collected_s
        if phase == "start":
            collection_began_s = time.thread_time()
        elif threading.current_thread() is not threading.main_thread():
            collected_s += time.thread_time() - collection_began_s

    def on_timer() -> None:
        nonlocal began_s, collected_s
        now_s = time.thread_time()
        longest.note(now_s - began_s + collected_s)
        began_s, collected_s = now_s, 0.0
        loop.call_later(TIMER_S, on_timer)

    gc.callbacks.append(on_collection)
    loop.call_soon(on_timer)


def main() -> None:
    import uvloop

    from raftkv_cli.main import entry

    longest, new_event_loop = LongestStep(Path(sys.argv.pop(1))), uvloop.new_event_loop

    def new_measured_loop() -> uvloop.Loop:
        loop = new_event_loop()
        measure(loop, longest)
        return loop

    uvloop.new_event_loop = new_measured_loop
    sys.exit(entry())


if __name__ == "__main__":
    main()
