"""Returns freed memory to the system after many clients have left or a large write is done, and every ten minutes.

glibc keeps freed memory that lies between blocks in use until malloc_trim is called. Other C libraries return it
automatically, or have no such call.
"""

import ctypes
import logging
import time
from concurrent.futures import Executor
from typing import Any, Callable, Final

log = logging.getLogger("raftkv.memory")

CONNECTION_BYTES: Final = 8 * 1024  # The measured memory of one open client connection.
FREED_BYTES_MIN: Final = 32 * 1024 * 1024
INTERVAL_SECONDS: Final = 10.0
# malloc_trim is called at least this often, because steady writes also fragment the heap as old log entries are freed.
INTERVAL_SECONDS_MAX: Final = 600.0


def find_trim() -> Callable[[int], Any] | None:
    """The C library's malloc_trim function, or None if the library lacks it."""
    try:
        trim: Callable[[int], Any] = ctypes.CDLL(None).malloc_trim
    except (OSError, AttributeError):
        return None
    return trim


class MemoryTrimmer:
    """Decides when to call malloc_trim.

    The call takes milliseconds and runs in `thread`. It is postponed while the memory usage is still falling, unless
    memory is short.
    """

    def __init__(self, now: Callable[[], float], trim: Callable[[int], Any] | None, thread: Executor) -> None:
        self._now = now
        self._trim = trim
        self._thread = thread
        self._peak_bytes = self._last_bytes = 0
        self._next_at = 0.0
        self._due_at = now() + INTERVAL_SECONDS_MAX

    def tick(self, connections: int, overlay_bytes: int, *, is_short: bool = False) -> None:
        """Call this twice a second with the number of client connections and the size of the store's write buffer.

        Set `is_short` during a memory shortage. malloc_trim is then called even if little was freed.
        """
        used_bytes = connections * CONNECTION_BYTES + overlay_bytes
        self._peak_bytes = max(self._peak_bytes, used_bytes)
        is_quiet, self._last_bytes = used_bytes >= self._last_bytes, used_bytes
        is_due = self._now() >= self._due_at
        is_worth_it = is_short or (is_quiet and (is_due or self._peak_bytes - used_bytes >= FREED_BYTES_MIN))
        if self._trim is None or not is_worth_it:
            return
        if self._now() >= self._next_at:
            self._next_at = self._now() + INTERVAL_SECONDS
            self._due_at = self._now() + INTERVAL_SECONDS_MAX
            self._peak_bytes = used_bytes
            self._thread.submit(self._run)

    def _run(self) -> None:
        assert self._trim is not None, "there is malloc_trim"
        started_s = time.monotonic()
        self._trim(0)
        log.debug("returned freed memory to the system in %.3f s", time.monotonic() - started_s)
