"""Writes a frozen overlay (the applied changes held in memory) to the keyspace, in one transaction.

`run` is called in the commit thread. That is safe because a frozen overlay no longer changes. The keyspace receives the
changes in batches of a few thousand items, so that no single call keeps the GIL from the event loop for long. Of a key
that was written many times, only the newest record goes into the table HEAD.
"""

from dataclasses import dataclass
from itertools import islice
from typing import Final, Iterator

from raftkv.common.units import Index
from raftkv.server.store.keyspace.keyspace import HEAD, LEASES, LOG, META, PAST, SESSIONS, Item, Keyspace, TableChange
from raftkv.server.store.leases.leases import LeaseChanges
from raftkv.server.store.meta import CLUSTER_KEY, STATE_KEY
from raftkv.server.store.mvcc.event_pages import pack_pages
from raftkv.server.store.mvcc.overlay import Overlay
from raftkv.server.store.mvcc.version_index import pack_all_pointers
from raftkv.server.store.sessions import SessionState, pack_sessions

_PIECE_ITEMS: Final = 2048
_PIECE_PAGES: Final = 64
_PIECE_SESSIONS: Final = 64


@dataclass(slots=True, eq=False, repr=False)
class CommitJob:
    """One commit. It may run again after NoSpace, because a failed run leaves no changes behind.

    `applied_index`: the log must be durable up to here before `run` is called.
    """

    keyspace: Keyspace
    overlay: Overlay
    applied_index: Index
    state: bytes
    cluster: bytes | None
    sessions: list[tuple[bytes, SessionState]]
    sessions_gone: list[bytes]
    leases: LeaseChanges
    records: list[TableChange]
    compaction: list[TableChange]
    committed: bool = False

    def __post_init__(self) -> None:
        assert not self.overlay.unsorted, "a frozen overlay is sorted: its runs hold all its keys"

    def run(self) -> None:
        """Commit and sync. Raises NoSpace (run it again later) or DiskFailure (the process must exit)."""
        assert not self.committed, "a job commits once"
        self.keyspace.commit(self._changes())
        self.committed = True

    def release(self) -> Overlay:
        """Return the in-memory changes that this job has committed, and drop the job's own reference to them."""
        assert self.committed, "what is not committed is still needed"
        overlay, self.overlay = self.overlay, Overlay()
        return overlay

    def _changes(self) -> Iterator[TableChange]:
        overlay = self.overlay
        for run in overlay.runs:
            for start in range(0, len(run), _PIECE_ITEMS):
                keys = run[start : start + _PIECE_ITEMS]
                yield self._head_change(keys)
                yield TableChange(PAST, pack_all_pointers(keys, overlay.past))
        pages = pack_pages(overlay.log)
        while piece := list(islice(pages, _PIECE_PAGES)):
            yield TableChange(LOG, piece, append=True)
        yield TableChange(SESSIONS, deletes=self.sessions_gone)
        sessions = pack_sessions(self.sessions)
        while piece := list(islice(sessions, _PIECE_SESSIONS)):
            yield TableChange(SESSIONS, piece)
        yield TableChange(LEASES, deletes=self.leases.deletes())
        leases = iter(self.leases.puts())
        while piece := list(islice(leases, _PIECE_ITEMS)):
            yield TableChange(LEASES, piece)
        yield from self.compaction
        meta: list[Item] = [(STATE_KEY, self.state)]
        if self.cluster is not None:
            meta.append((CLUSTER_KEY, self.cluster))
        yield from self.records
        yield TableChange(META, meta)

    def _head_change(self, keys: list[bytes]) -> TableChange:
        head = self.overlay.head
        if not self.overlay.deleted_revision:
            return TableChange(HEAD, list(zip(keys, map(head.__getitem__, keys), strict=True)))  # type: ignore[arg-type]
        puts: list[Item] = []
        deletes: list[bytes] = []
        for key in keys:
            record = head[key]
            if record is not None:
                puts.append((key, record))
            elif not self.overlay.began_without(key):
                # The table HEAD on disk has the key only if it existed before this commit's changes. A key that was
                # both created and deleted within these changes needs no delete. Most keys of locks and job claims
                # are that short-lived.
                deletes.append(key)
        return TableChange(HEAD, puts, deletes)
