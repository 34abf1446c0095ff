"""Hands messages from the client's background thread to the thread that consumes."""

import queue
import socket
from contextlib import suppress

from raftkv.integrations.celery.receiver import Delivery


class Inbox:
    """A queue of the receiver's deliveries and errors, for the consuming thread.

    Its file descriptor is readable while the queue has items, so that Celery's event loop can wait for it.
    """

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[Delivery | BaseException] = queue.SimpleQueue()
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._is_signalled = False

    def fileno(self) -> int:
        return self._reader.fileno()

    def put(self, item: Delivery | BaseException) -> None:
        self._queue.put(item)
        self._signal()

    def get(self, timeout: float | None) -> Delivery | BaseException:
        """Return the next item, waiting up to `timeout` seconds. Raises Empty."""
        return self._queue.get(timeout=None if timeout is None else max(timeout, 0.0))

    def take_all(self) -> list[Delivery | BaseException]:
        """Remove and return all items, without waiting."""
        if self._is_signalled:
            self._reader.recv(16)
            self._is_signalled = False
        items = []
        with suppress(queue.Empty):  # Another thread has taken the last one.
            while not self._queue.empty():
                items.append(self._queue.get_nowait())
        return items

    def put_back(self, items: list[Delivery | BaseException]) -> None:
        for item in items:
            self.put(item)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    def _signal(self) -> None:
        if not self._is_signalled:
            self._is_signalled = True
            with suppress(OSError):  # the inbox was closed
                self._writer.send(b"1")
