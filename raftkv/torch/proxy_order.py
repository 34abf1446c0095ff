"""Keeps the order of requests across the connections of one proxy.

Most writes of TCPStore's protocol have no answer, so a rank goes on, and passes a collective, while its write is still
pending. A later request for the same key therefore waits for that write, on whichever connection it arrives. Requests
for other keys do not wait. A write with an answer needs no entry here: no rank can rely on it before that answer.
"""

import asyncio
from collections import deque
from itertools import islice
from typing import Final, NamedTuple, Sequence

from raftkv.errors import RaftKVError
from raftkv.rendezvous.store import MANY_KEYS, AsyncStore

BATCH_BYTES_MAX: Final = 64 * 1024


class Change(NamedTuple):
    """What a SET or an APPEND does to its key."""

    value: bytes
    is_append: bool


class Write:
    """A write without an answer. If it has a `change`, it has one key, and can be part of a batch."""

    def __init__(self, keys: Sequence[bytes], change: Change | None = None) -> None:
        self.keys = keys
        self.change = change
        self.is_ready = False  # whether the earlier requests of its own connection have finished
        self.is_pending = False
        self.error: RaftKVError | None = None  # the error of its batch


class _Entry(NamedTuple):
    write: Write
    finished: asyncio.Event
    """It is set when this write and all writes before it in the queue have finished."""


class PendingWrites:
    """The unfinished writes of all connections. The cost of a request does not grow with their number."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store
        self._queues: dict[bytes | None, deque[_Entry]] = {}  # by key; the queue of None has all writes

    def __len__(self) -> int:
        return sum(entry.write.is_pending for entry in self._queues.get(None, ()))

    def earlier(self, keys: Sequence[bytes] | None) -> list[asyncio.Event]:
        """Return the events that a request for these keys has to wait for. None means all keys."""
        # Each rank asks for the addresses of all ranks, so a lookup of each key would take quadratic time.
        return self._last((None,) if keys is None or len(keys) >= MANY_KEYS else keys)

    def _last(self, names: Sequence[bytes | None]) -> list[asyncio.Event]:
        return [queue[-1].finished for name in names if (queue := self._queues.get(name))]

    def add(self, write: Write) -> list[asyncio.Event]:
        """Put a write behind the earlier writes of its keys. Returns the events that it has to wait for."""
        if not write.keys:
            return []
        earlier = self._last(write.keys)
        write.is_pending = True
        for name in {None, *write.keys}:
            self._queues.setdefault(name, deque()).append(_Entry(write, asyncio.Event()))
        return earlier

    def finish(self, write: Write) -> None:
        """Release the requests that wait for a write which was applied, has failed, or will never run."""
        if not write.is_pending:
            return
        write.is_pending = False
        for name in {None, *write.keys}:
            queue = self._queues[name]
            while queue and not queue[0].write.is_pending:
                queue.popleft().finished.set()
            if not queue:
                del self._queues[name]

    async def apply(self, write: Write) -> None:
        """Apply a change, unless the batch of an earlier write has included it. Raises RaftKVError."""
        if write.is_pending:
            batch, (value, is_append) = self._batch(write)
            try:
                await (self._store.append if is_append else self._store.set)(write.keys[0], value)
            except RaftKVError as error:
                for included in batch:
                    included.error = error
            for included in batch:
                self.finish(included)
        if write.error is not None:
            raise write.error

    def _batch(self, first: Write) -> tuple[list[Write], Change]:
        """Combine a change with those that wait right behind it.

        Otherwise 1,024 ranks that write one key would need 1,024 commits, one after the other.
        """
        queue = self._queues[first.keys[0]]
        assert first.change is not None and queue[0].write is first, "the earlier writes of its key have finished"
        batch, combined = [first], first.change
        for write, _ in islice(queue, 1, None):
            change = write.change
            if change is None or not write.is_ready or len(combined.value) + len(change.value) > BATCH_BYTES_MAX:
                break
            combined = Change(combined.value + change.value, combined.is_append) if change.is_append else change
            batch.append(write)
        return batch, combined
