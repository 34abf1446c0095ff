"""Fills the store of a stopped member with copies of real jobs, which is far faster than to submit and run them."""

from dataclasses import replace
from pathlib import Path
from typing import Final, Iterable, Iterator, NamedTuple, Sequence

from raftkv.client.results import KeyValue
from raftkv.common.limits import Limits
from raftkv.server.store.commit import CommitJob
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.leases.leases import load_leases
from raftkv.server.store.meta import load_state
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.overlay import Overlay

GROUPS_PER_REVISION: Final = 16
GROUPS_PER_COMMIT: Final = 32_000


class Original(NamedTuple):
    """A real job with all keys that end with its id."""

    id: str
    order: int
    keys: Sequence[KeyValue]


class Copy(NamedTuple):
    original: Original
    id: str
    order: int
    lease: int
    """Replaces the lease of the original's keys."""

    def puts(self) -> Iterator[tuple[bytes, bytes, int]]:
        old, name, copied = self.original, self.original.id.encode(), self.id.encode()
        for each in old.keys:
            key = each.key.replace(b"/%020d/" % old.order, b"/%020d/" % self.order).replace(name, copied)
            value = each.value.replace(b'"order": %d,' % old.order, b'"order": %d,' % self.order).replace(name, copied)
            yield key, value, each.lease and self.lease


def add_copies(store_file: Path, copies: Iterable[Copy]) -> None:
    """The store keeps its place in the log, so every member of the cluster has to get this file."""
    add_groups(store_file, (copy.puts() for copy in copies))


def add_groups(store_file: Path, groups: Iterable[Iterable[tuple[bytes, bytes, int]]], ttl_ms: int = 0) -> None:
    """Add new keys, each with its value and its lease. The keys of a group get the same revision.

    With `ttl_ms`, each key's lease is granted, too.
    """
    keyspace = LmdbKeyspace.open(str(store_file), Limits())
    try:
        state = load_state(keyspace)
        mvcc = Mvcc(keyspace, state.revision, state.compact_revision, load_leases(keyspace))

        def commit() -> None:
            stored = replace(state, revision=mvcc.finish()).pack()
            overlay, mvcc.active, mvcc.events = mvcc.active, Overlay(), []
            overlay.sort_keys()
            leases = mvcc.leases.take_changes()
            CommitJob(keyspace, overlay, state.applied_index, stored, None, [], [], leases, [], []).run()
            keyspace.renew()

        for number, group in enumerate(groups, 1):
            for key, value, lease in group:
                if ttl_ms:
                    mvcc.leases.grant(lease, ttl_ms)
                mvcc.put_over(None, key, value, lease)
            if not number % GROUPS_PER_COMMIT:
                commit()
            elif not number % GROUPS_PER_REVISION:
                mvcc.finish()
        commit()
    finally:
        keyspace.close()
