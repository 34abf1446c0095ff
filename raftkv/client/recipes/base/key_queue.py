"""A queue of keys, as locks, semaphores and elections have it: which keys are its entries, and in which order.

All these queues work as etcd's do: each waiter puts a key of its own under `NAME/`, and the create revisions of the
keys are the order of the queue. Each key belongs to its owner's lease, so the entry of a failed owner is deleted by
itself. Its name begins with the lease id in hex, as with etcd's own clients, so both wait in the same queue.

A plain put takes an entry off its lease, but keeps its create revision. So the guard of its owner would still hold, and
nothing would ever delete it. A waiter deletes such an entry before it goes past it.
"""

import re
from typing import AsyncIterator, Container, Final

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.names import printable
from raftkv.client.recipes.base.paging import read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import range_
from raftkv.client.sansio.txn import Delete, Get, ModRevision, Operation
from raftkv.common.units import Revision
from raftkv.errors import LockLost

WRITER: Final = b"-w"
READER: Final = b"-r"
CANDIDATE: Final = b"-e"
_ENTRIES_MAX: Final = 1_000  # read at a time
_OWN_NAME: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{8}(?:-[wre])?")


def newest(prefix: bytes, limit: int, *, before: Revision = 0, keys_only: bool = True) -> Operation:
    """Reads the last `limit` keys of a queue, newest first: those created before a revision (0: all).

    Members keep the order of long queues, so this costs the same for any length.
    """
    last = before - 1 if before else 0
    return Operation(
        range_(
            prefix=prefix,
            limit=limit,
            sort_by="create",
            descending=True,
            keys_only=keys_only,
            counted=False,
            max_create=last,
        )
    )


async def entries_before(
    kv: ClientOperations, prefix: bytes, key: bytes, created: Revision, *, keys_only: bool = True
) -> AsyncIterator[KeyValue]:
    """The keys of a queue that were created before `key`, newest first. Most callers need only the first one.

    Raises LockLost when `key`, created at revision `created`, does not exist any more.
    """
    before, limit = created, 1
    while True:
        own, older = await read(kv, Get(key), newest(prefix, limit, before=before, keys_only=keys_only))
        if not own.kvs or own.kvs[0].create_revision != created or not is_entry(own.kvs[0], prefix):
            raise LockLost(f"the entry {printable(key)!r} in the queue is gone: its lease has ended")
        for entry in older.kvs:
            yield entry
        if not older.more:
            return
        before, limit = older.kvs[-1].create_revision, min(10 * limit, _ENTRIES_MAX)


async def oldest_entry(
    kv: ClientOperations, prefix: bytes, unless: Container[bytes] = (), revision: Revision = 0
) -> tuple[KeyValue | None, Revision]:
    """The first entry of a queue, or None, and the revision of the read: `revision`, unless that is 0.

    Leaves out entries whose `mark_of` is in `unless`. Raises Compacted.
    """
    after, limit = 0, 1
    while True:
        command = range_(
            prefix=prefix, limit=limit, revision=revision, sort_by="create", counted=False, min_create=after
        )
        (found,) = await read(kv, Operation(command))
        own = (entry for entry in found.kvs if is_entry(entry, prefix) and mark_of(entry.key) not in unless)
        entry = next(own, None)
        if entry is not None or not found.more:
            return entry, revision or found.revision
        after, limit = found.kvs[-1].create_revision + 1, min(10 * limit, _ENTRIES_MAX)


def is_entry(kv: KeyValue, prefix: bytes) -> bool:
    """Whether a key is an entry of the queue, and not other data under its name."""
    return bool(kv.lease) and kv.key.startswith(prefix + b"%x" % kv.lease)


def is_overwritten(kv: KeyValue, prefix: bytes) -> bool:
    """Whether a key was an entry of the queue until a later write took it off the lease that its name begins with."""
    name = kv.version > 1 and kv.key.startswith(prefix) and _OWN_NAME.fullmatch(kv.key, len(prefix))
    return bool(name and int(name[1], 16) != kv.lease)


async def delete_overwritten(kv: ClientOperations, entry: KeyValue) -> bool:
    """Delete an overwritten entry, which ends its owner's guard. False if it has changed since it was read."""
    return (await kv.txn().if_(ModRevision(entry.key) == entry.mod_revision).then(Delete(entry.key)).commit()).succeeded


def mark_of(key: bytes) -> bytes:
    """How an entry ends: it tells the queue of a lock from that of an election of the same name.

    Clients of version 0.1, and those of etcd, mark only readers. Their other entries (b"") can belong to either,
    so both wait for them. They themselves wait for everybody.
    """
    return key[-2:] if key[-2:] in (WRITER, READER, CANDIDATE) else b""
