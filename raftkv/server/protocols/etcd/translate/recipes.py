"""etcd's recipes for locks and elections, as commands.

Every client creates a key under a common name; the oldest key has the lock.

The key is the name, a slash and the lease in hexadecimal, so that a repeated request finds its existing entry. A client
that is not first waits only for the entry directly ahead of it. The waiting itself is in server/protocols/etcd/lock.py.
"""

from typing import Final, NamedTuple

from raftkv.server.protocols.etcd.translate.responses import HeaderIds, fill_key_value, header
from raftkv.wire import builders
from raftkv.wire.commands import (
    SORT_ASCEND,
    SORT_CREATE,
    SORT_DESCEND,
    Answer,
    Command,
    KeyValueItems,
    prefix_range_end,
)
from raftkv.wire.etcd import election_pb2 as election
from raftkv.wire.etcd.statuses import UNKNOWN, Status
from raftkv.wire.layouts import RangeAnswer, view

# If a lock or election request names no lease, the server grants one with this TTL and never renews it.
OWN_LEASE_TTL_MS: Final = 60_000

NO_LEADER: Final = Status(UNKNOWN, "election: no leader")
NOT_LEADER: Final = Status(UNKNOWN, "election: not leader")
LEADER_MISSING: Final = Status(UNKNOWN, '"leader" field must be provided')
SESSION_EXPIRED: Final = Status(UNKNOWN, "mutex: session is expired")


def prefix_of(name: bytes) -> bytes:
    """The prefix of the keys of all clients that hold or wait for the lock or election `name`."""
    return name + b"/"


def key_of(name: bytes, lease: int) -> bytes:
    return prefix_of(name) + b"%x" % lease


def grant_command() -> Command:
    return builders.lease_grant(OWN_LEASE_TTL_MS)


class QueueEntry(NamedTuple):
    """A client's key in the queue of a lock or election. The queue is ordered by `revision`, the create revision."""

    key: bytes
    revision: int
    value: bytes
    is_first: bool
    store_revision: int  # The store's revision at which `is_first` was read.


def enter_command(name: bytes, lease: int, value: bytes) -> Command:
    """Join the queue of the lock or election `name`: create the key for this lease, or read it if it exists."""
    key, oldest = key_of(name, lease), oldest_command(name)
    create = builders.put(key, value, lease=lease)
    return builders.txn([builders.created_at(key, 0)], [create, oldest], [own_command(key), oldest])


def entered(name: bytes, lease: int, value: bytes, answer: Answer) -> QueueEntry:
    """Extract the client's entry in the lock or election queue from the answer to `enter_command`."""
    _, revision, succeeded, (own, oldest) = answer  # TxnAnswer
    first_revision = oldest[2][0][1]
    create_revision = revision
    if not succeeded:
        _, create_revision, _, _, _, value = own[2][0]  # KeyValueFields
    return QueueEntry(key_of(name, lease), create_revision, value, first_revision == create_revision, revision)


def leave_command(key: bytes, revision: int) -> Command:
    """Leave a lock or election: delete `key` if its create revision is `revision`. The answer tells whether it was."""
    return builders.txn([builders.created_at(key, revision)], [builders.delete(key)])


def proclaim_command(key: bytes, revision: int, value: bytes, lease: int) -> Command:
    """Change the value of an election candidate's key if it still exists. The answer tells whether it was changed."""
    return builders.txn([builders.created_at(key, revision)], [builders.put(key, value, lease=lease)])


def ahead_command(name: bytes, revision: int) -> Command:
    """Read the key that is directly ahead, in a lock or election queue, of the key created at `revision`."""
    return _first_by_creation(name, SORT_DESCEND, max_create=revision - 1)


def oldest_command(name: bytes) -> Command:
    """Read the first entry of the queue, which holds the lock or is the elected leader."""
    return _first_by_creation(name, SORT_ASCEND)


def _first_by_creation(name: bytes, order: int, *, max_create: int = 0) -> Command:
    start = prefix_of(name)
    end = prefix_range_end(start)
    return builders.range_(
        start, end, limit=1, sort_order=order, sort_target=SORT_CREATE, max_create=max_create, counted=False
    )


def own_command(key: bytes) -> Command:
    """Read a client's own key in the queue of a lock or election."""
    return builders.range_(key)


def first_of(answer: Answer) -> KeyValueItems | None:
    """The first key-value of an answer, if any."""
    found: list[KeyValueItems] = view(RangeAnswer, answer).kvs
    return found[0] if found else None


def leader_response(items: KeyValueItems, ids: HeaderIds, revision: int) -> election.LeaderResponse:
    response = election.LeaderResponse(header=header(ids, revision))
    fill_key_value(response.kv, items)
    return response
