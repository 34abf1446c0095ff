"""Lets a coroutine wait for events of a few keys. The watch hub delivers them (store/watch/delivery.py).

async with EventWaiter(api, caller) as waiter:
    waiter.watch(key, range_end, start_revision)
    events = await waiter.events()
"""

import asyncio
from typing import Any, Final

from raftkv.common.units import Revision
from raftkv.errors import RaftKVError, ShuttingDown
from raftkv.server.api.local import LocalApi
from raftkv.server.replica.watch_service import Batch
from raftkv.wire import builders
from raftkv.wire.identity import Caller

# At most this many event batches are buffered for the coroutine. Further events stay in the store's history until the
# coroutine has emptied the buffer.
BATCHES_MAX: Final = 64


class WatchInterrupted(Exception):
    """A watch was cancelled. To continue, read the keys again and start another watch."""

    def __init__(self, error: RaftKVError) -> None:
        super().__init__(error.message)
        self.error: Final = error


class EventWaiter:
    """Opens watches and waits for their events. Leaving the `async with` block closes the watches.

    Everything runs in the thread of the event loop.
    """

    def __init__(self, api: LocalApi, caller: Caller) -> None:
        self._api = api
        self._caller = caller
        self._watching = api.service.watch_service
        self._watchers: list[Any] = []
        self._batches: list[list[Any]] = []
        self._error: RaftKVError | None = None
        self._is_closed = False
        self._changed = asyncio.Event()

    async def __aenter__(self) -> "EventWaiter":
        if self._api.is_stopping:
            raise WatchInterrupted(ShuttingDown())
        self._api.on_stop.add(self._end)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._api.on_stop.discard(self._end)
        self._is_closed = True
        for watcher in self._watchers:
            self._watching.close(watcher)
        self._watchers.clear()

    def watch(self, key: bytes, range_end: bytes, start_revision: Revision, flags: int = 0) -> None:
        """Watch a key or a range from `start_revision` on."""
        deadline_ms = self._api.service.deadline(self._api.request_timeout_ms)
        command = builders.watch(key, range_end, start_revision=start_revision, flags=flags)
        self._watching.open(command, self, 0, deadline_ms, self._caller)

    async def events(self) -> list[list[Any]]:
        """Wait for new events, and return each as [kind, key-value, None]. Raises WatchInterrupted."""
        while not self._batches:
            if self._error is not None:
                raise WatchInterrupted(self._error)
            self._changed.clear()
            await self._changed.wait()
        batches, self._batches = self._batches, []
        self._api.service.run_queue.schedule()  # The buffer is empty again, so let the delivery of events resume.
        return [event for batch in batches for event in batch]

    # The watch service calls these methods to deliver events.

    @property
    def takes_events(self) -> bool:
        return len(self._batches) < BATCHES_MAX

    def on_created(self, tag: int, watcher: Any, revision: Revision) -> None:
        if self._is_closed:
            self._watching.close(watcher)
        else:
            self._watchers.append(watcher)

    def on_events(self, tag: int, batch: Batch) -> None:
        self._batches.append(batch.items())
        self._changed.set()

    def on_progress(self, tag: int, revision: Revision) -> None:
        """Do nothing, because progress is never requested."""

    def on_canceled(self, tag: int, error: RaftKVError) -> None:
        self._end(error)

    def _end(self, error: RaftKVError) -> None:
        """Record the error. `events` raises it after it has returned the earlier events."""
        self._error = self._error or error
        self._changed.set()
