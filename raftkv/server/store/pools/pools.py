"""The replicated state of pools: records in the table META, covered by commits, snapshots and the state's checksum.

Each request has a record, which the scheduler uses, and a key, which clients can watch, wait for and use as a guard.
The key is under `raftkv.pools/r/` while the request waits, and under `raftkv.pools/g/` when it is granted. It is
attached to the client's lease. If the key is deleted, `sync` sees that in the events of the entry and deletes the
record too. So the resources of a failed worker are free in the entry in which its lease expires or is revoked.
"""

from typing import Final, Sequence

from raftkv.common.units import Milliseconds
from raftkv.server.store.keyspace.keyspace import META, Item, Keyspace, TableChange
from raftkv.server.store.mvcc.records import DELETE_EVENT, POSITION_BYTES, key_of, lease_of
from raftkv.server.store.pools.counts import RequestCounts
from raftkv.server.store.pools.model import Pool, Request, unpack_pool, unpack_request
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.steps import Steps, at_once
from raftkv.wire.pools import GRANT_PREFIX, KEY_PREFIX, REQUEST_PREFIX

POOL_RECORD: Final = b"pool/p/"
REQUEST_RECORD: Final = b"pool/r/"
_END: Final = b"pool0"
_EVENTS_PER_STEP: Final = 4096
_SCAN_ITEMS: Final = 1024
_SCAN_BYTES: Final = 4 * 1024 * 1024


class Pools:
    """All pools and requests.

    `seen` counts the key events of the current log entry that `sync` has processed. `dirty` means that the scheduler
    must run.
    """

    __slots__ = ("_changed", "_effects", "counts", "deadline_ms", "dirty", "overwritten", "pools", "requests", "seen")

    def __init__(self) -> None:
        self.pools: dict[str, Pool] = {}
        self.requests = Requests(self.pools)
        self.counts = RequestCounts()
        # The next time at which the scheduler must run even if nothing changes.
        self.deadline_ms: Milliseconds | None = None
        self.dirty = False
        self.seen = 0
        # The ids of requests whose key was overwritten without its lease. The scheduler drops these requests, because
        # the expiry of the lease would no longer delete them.
        self.overwritten: set[str] = set()
        # The packed records for the next commit, or None for a deleted one. Packing thousands of them only when the
        # commit starts would block the event loop for longer than an election timeout.
        self._changed: dict[bytes, bytes | None] = {}
        self._effects: list[bytes] = []

    def set_pool(self, name: str, pool: Pool | None) -> Steps[None]:
        """Add or change a pool. None deletes it."""
        if pool is None:
            del self.pools[name]
        else:
            self.pools[name] = pool
        yield from self.requests.follow_pool(name)
        self._mark_changed(POOL_RECORD + name.encode(), None if pool is None else pool.pack())

    def set_request(self, request: Request) -> None:
        """Add or change a request."""
        self.requests.set(request)
        self.counts.set(request)
        self._mark_changed(REQUEST_RECORD + request.id.encode(), request.pack())

    def drop_request(self, request_id: str) -> None:
        """Delete a request that was released, cancelled or has expired."""
        self.requests.drop(request_id)
        self.counts.drop(request_id)
        self.overwritten.discard(request_id)
        self._mark_changed(REQUEST_RECORD + request_id.encode(), None)

    def sync(self, events: Sequence[bytes]) -> Steps[None]:
        """Update the requests whose keys were deleted or overwritten by other commands, such as a lease revocation."""
        requests = self.requests
        for count, record in enumerate(events[self.seen :], 1):
            if count % _EVENTS_PER_STEP == 0:
                yield
            key = key_of(record)
            if key.startswith(KEY_PREFIX):
                request = requests.get(key[len(REQUEST_PREFIX) :].decode(errors="replace"))
                if request is None or not key.startswith(REQUEST_PREFIX if request.waits else GRANT_PREFIX):
                    continue
                if record[POSITION_BYTES] == DELETE_EVENT:
                    self.drop_request(request.id)
                    if requests.pace.ends_step():
                        yield
                elif lease_of(record) != request.lease:
                    self.overwritten.add(request.id)
                    self.dirty = True
        self.seen = len(events)

    def _mark_changed(self, name: bytes, record: bytes | None) -> None:
        self._changed[name] = record
        self._effects.append(name + (b"" if record is None else record))
        self.dirty = True

    def take_effects(self) -> list[bytes]:
        """The packed changes since the last call, in order. The store adds them to its checksum (`Store.digest`)."""
        effects, self._effects = self._effects, []
        return effects

    def take_changes(self) -> TableChange:
        """The records of pools and requests that have changed since the last call, to be written to the table META."""
        puts: list[Item] = []
        deletes: list[bytes] = []
        for name, record in sorted(self._changed.items()):
            if record is None:
                deletes.append(name)
            else:
                puts.append((name, record))
        self._changed.clear()
        return TableChange(META, puts, deletes)


def load_pools(keyspace: Keyspace, clock_ms: Milliseconds) -> Pools:
    """Load the pools and requests from disk. `clock_ms` is the replicated time of the stored state.

    The scheduler need not run now, because it ran after every entry. Only its next deadline is computed.
    """
    loaded = Pools()
    start: bytes | None = POOL_RECORD
    while start is not None:
        window = keyspace.window(META, start, _END, _SCAN_ITEMS, _SCAN_BYTES)
        for name, data in window.items:
            if name.startswith(POOL_RECORD):
                pool_name = name[len(POOL_RECORD) :].decode()
                loaded.pools[pool_name] = unpack_pool(data)
                at_once(loaded.requests.follow_pool(pool_name))
            elif name.startswith(REQUEST_RECORD):
                # Request records sort after all pool records, so their pools are loaded by now.
                loaded.requests.set(unpack_request(data))
        start = window.resume
    for request in loaded.requests.values():
        loaded.counts.set(request)
    loaded.requests.advance(clock_ms)
    # Build the indexes now, so that the scheduler's first run is as fast as later ones.
    for line in loaded.requests.lines.values():
        line.refresh(loaded.requests.able(), loaded.requests.waiting)
    loaded.deadline_ms = loaded.requests.next_deadline_ms(clock_ms)
    return loaded
