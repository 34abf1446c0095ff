"""Keeps a holder from deleting its own lock together with the data below the lock's name.

The entries of the lock `config` are keys below `config/`, where etcd's clients expect them. A writer's own entries are
its guard keys, and those that `raftkv lock`, `semaphore` or `elect` has put into the environment of this process. A
range delete that covers one of them leaves out all entries in its range. A transaction or a take is refused instead.
"""

import os
from typing import Final, Iterable, Sequence

from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import Guard, delete
from raftkv.errors import InvalidRequest
from raftkv.wire import builders
from raftkv.wire.commands import DELETE_RANGE, GUARDED, Command, walk
from raftkv.wire.layouts import GuardedCommand

KEPT_MAX: Final = 100
"""The most entries that one delete leaves out: it needs an operation for each gap, and a transaction has at most 128.

The oldest ones are kept. A waiter whose entry is deleted joins the queue again.
"""

INHERITED: Final = tuple(
    os.fsencode(key) for name in ("LOCK", "SEMAPHORE", "ELECTION") if (key := os.environ.get(f"RAFTKV_{name}_KEY"))
)


def in_range(guards: Sequence[Guard], start: bytes, end: bytes) -> list[bytes]:
    """The writer's own entries in a range. A single key, whose `end` is empty, is deleted on purpose."""
    keys = [*INHERITED, *(key for key, _ in guards)]
    found = [key for key in keys if end and start <= key and (key < end or end == b"\0")]
    if not found:
        return found
    from raftkv.wire.queue_entries import OWN_NAME  # `re` would delay the command line

    return [key for key in found if OWN_NAME.fullmatch(key.rpartition(b"/")[2])]


def is_kept(kv: KeyValue, own: Sequence[bytes]) -> bool:
    """Whether a key is an entry of any lock, or holds the state of a semaphore in which the writer has a share."""
    parent, _, name = kv.key.rpartition(b"/")
    if kv.lease:
        return name.startswith(b"%x" % kv.lease)
    return name in (b"limit", b"bell") and any(key.startswith(parent + b"/h/") for key in own)


def oldest(kept: Iterable[KeyValue]) -> list[KeyValue]:
    """The keys that are left out if there are more than KEPT_MAX."""
    return sorted(kept, key=lambda kv: kv.create_revision)[:KEPT_MAX]


def delete_around(start: bytes, end: bytes, kept: Iterable[bytes], prev_kv: bool) -> Command:
    """The transaction that deletes a range except for the keys `kept`."""
    deletes = []
    for key in sorted(kept):
        if start <= key and (key < end or end == b"\0"):
            if start < key:
                deletes.append(delete(start, key, prev_kv))
            start = key + b"\0"
    if start < end or end == b"\0":
        deletes.append(delete(start, end, prev_kv))
    return builders.txn([], deletes)


def check_range(guards: Sequence[Guard], start: bytes, end: bytes, what: str) -> None:
    """Raise InvalidRequest if the range has one of the writer's own entries. `what` names the call."""
    if own := in_range(guards, start, end):
        raise InvalidRequest(
            f"{what} would remove {own[0].decode(errors='replace')!r}, the key of the lock that it runs under: use "
            "delete_prefix (raftkv del --prefix), which keeps that key, or give the lock another name than the data"
        )


def check_txn(guards: Sequence[Guard], command: Command) -> None:
    """Raise InvalidRequest if a branch of a transaction deletes a range with one of the writer's own entries."""
    if command[0] == GUARDED:
        guards = [*guards, *((key, revision) for key, revision in GuardedCommand(*command).guards)]
    for operation in walk(command):
        if operation[0] == DELETE_RANGE:
            _, _, key, range_end, _ = operation  # DeleteCommand
            if range_end:
                check_range(guards, key, range_end, "the transaction")
