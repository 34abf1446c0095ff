"""A queue between threads whose `get` never blocks beyond its timeout.

Before Python 3.13, `queue.SimpleQueue.get` waits forever if its timeout passes at the wrong moment: while the call
begins, or while a signal handler runs. `queue.Queue` is slower, and an exception from a signal handler can leave its
lock held.
"""

import threading
from collections import deque
from queue import Empty
from time import monotonic
from typing import Generic, TypeVar

T = TypeVar("T")


class TimedQueue(Generic[T]):
    """First in, first out, and without a limit. Any thread may put and get."""

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._wakeup = threading.Lock()  # free after each put, so a getter that has found no item cannot miss the next

    def put(self, item: T) -> None:
        self._items.append(item)
        self._wake()

    def get(self, timeout_s: float | None) -> T:
        """The oldest item. Raises queue.Empty after the timeout; None waits without a limit."""
        ends_at = None if timeout_s is None else monotonic() + timeout_s
        while not (taken := self._take(1)):
            if not self._wakeup.acquire(timeout=-1 if ends_at is None else max(0.0, ends_at - monotonic())):
                raise Empty
        if self._items:
            self._wake()  # several puts may have woken only this getter
        return taken[0]

    def take_all(self) -> list[T]:
        """Remove and return the items that are there now."""
        return self._take(len(self._items))

    def _take(self, count_max: int) -> list[T]:
        taken: list[T] = []
        try:
            while self._items and len(taken) < count_max:
                taken.append(self._items.popleft())
        except IndexError:
            pass  # another getter has taken the last one
        return taken

    def _wake(self) -> None:
        try:
            self._wakeup.release()
        except RuntimeError:
            pass  # it is free already
