"""The lock of a lane (client/lanes.py), for threads. aio/lane_lock.py is the same for tasks."""

import threading
from typing import Callable, TypeVar

T = TypeVar("T")


class LaneLock:
    """Lets one call run at a time. It is reentrant, because a signal handler may make a call of its own."""

    def __init__(self) -> None:
        self._lock = threading.RLock()

    def run(self, call: Callable[[], T], timeout_s: float) -> T | None:
        """Run `call` under the lock and return its result. Returns None if the lock was not acquired in time."""
        try:
            if not self._lock.acquire(timeout=min(max(timeout_s, 0.0), threading.TIMEOUT_MAX)):
                return None
            return call()
        finally:
            # Always try to release: after an exception from a signal handler, only the lock knows whether it was
            # acquired.
            try:  # not `suppress`: it runs Python code first, which another signal handler could interrupt
                self._lock.release()
            except RuntimeError:
                pass
