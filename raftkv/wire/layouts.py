"""The fields of the commands and answers that every client needs. The files *_layouts.py have the others.

Lists are sent and stored (commands.py). These classes are views for reading one: `TakeCommand(*command).new_prefix`.
Make a view only of a valid command. Validation and hot paths unpack the list into variables with these names instead,
and name the class in a comment: `_, _, key = command  # GetCommand`. tests/tidy/test_fields.py checks these lines. It
also checks that a handler uses the class whose docstring begins with its operation.

`op` is the operation's number. `sequence` is the number of a write in its session, or 0: always in a nested write.
Ranges are etcd's: [key, range_end), where b"" means one key, and b"\\0" means to the end.
"""

from typing import Any, NamedTuple, Sequence, TypeVar

from raftkv.common.units import Revision

Layout = TypeVar("Layout", bound=NamedTuple)


def view(layout: type[Layout], items: Sequence[Any]) -> Layout:
    """The view of an answer, without the fields that a newer member may have added at its end."""
    make: Any = layout
    found: Layout = make(*items[: len(layout._fields)])
    return found


# Writes.


class PutCommand(NamedTuple):
    """PUT."""

    op: int
    sequence: int
    key: bytes
    value: bytes
    lease: int
    flags: int  # PREV_KV, IGNORE_VALUE, IGNORE_LEASE


class DeleteCommand(NamedTuple):
    """DELETE_RANGE."""

    op: int
    sequence: int
    key: bytes
    range_end: bytes
    flags: int  # PREV_KV


class TxnCommand(NamedTuple):
    """TXN and READ_TXN. An operation in a branch is a PUT, DELETE_RANGE, RANGE or TXN.

    A READ_TXN has only RANGE and TXN in its branches, and its flags (SERIALIZABLE) in the place of `sequence`.
    """

    op: int
    sequence: int
    compares: list[list[Any]]
    success: list[list[Any]]
    failure: list[list[Any]]


class CompareFields(NamedTuple):
    """A compare of a transaction."""

    result: int  # EQUAL, GREATER, LESS or NOT_EQUAL
    target: int  # COMPARE_VERSION to COMPARE_LEASE
    key: bytes
    operand: int | bytes | None
    range_end: bytes


class IncrementCommand(NamedTuple):
    """INCREMENT. The value is decimal text, and a missing key counts as 0."""

    op: int
    sequence: int
    key: bytes
    delta: int
    lease: int = 0  # Only a new key gets this lease.


class AppendCommand(NamedTuple):
    """APPEND. A missing key counts as empty."""

    op: int
    sequence: int
    key: bytes
    value: bytes
    lease: int = 0  # Only a new key gets this lease.


class GuardedCommand(NamedTuple):
    """GUARDED: apply a PUT, DELETE_RANGE, TXN, INCREMENT or APPEND only if all guards hold, and give its answer."""

    op: int
    sequence: int
    guards: list[list[Any]]  # Each is a key and the revision at which it must have been created.
    inner: list[Any]


class ReservedCommand(NamedTuple):
    """RESERVED: apply a TXN or LEASE_GRANT from a reserve, and give its answer.

    It passes a NOSPACE alarm, an exhausted role quota and a shortage of leases. The leader refuses it when the reserve
    is used up.
    """

    op: int
    sequence: int
    inner: list[Any]


class LeasedTxnCommand(NamedTuple):
    """LEASED_TXN: grant the lease that the put of a transaction names, and apply the transaction (leased_txn.py)."""

    op: int
    sequence: int
    ttl_ms: int
    inner: list[Any]  # A TXN, which may be GUARDED. It has one put, in its success branch, and otherwise only ranges.


class TakeCommand(NamedTuple):
    """TAKE: delete the first keys with a prefix."""

    op: int
    sequence: int
    guards: list[list[Any]]  # They are like those of GUARDED, but there may be none.
    prefix: bytes
    limit: int
    new_prefix: bytes  # Unless this is empty, each key is put again under it, without a lease.


class LeaseGrantCommand(NamedTuple):
    """LEASE_GRANT."""

    op: int
    sequence: int
    lease: int  # 0 asks for a random id.
    ttl_ms: int  # It is raised to the minimum.


class LeaseRevokeCommand(NamedTuple):
    """LEASE_REVOKE."""

    op: int
    sequence: int
    lease: int


class CompactCommand(NamedTuple):
    """COMPACT: delete the versions before a revision, which cannot be read any more."""

    op: int
    sequence: int
    revision: Revision


# Reads. LEASES has only `op` and `flags` (SERIALIZABLE).


class GetCommand(NamedTuple):
    """GET."""

    op: int
    flags: int  # SERIALIZABLE
    key: bytes


class RangeCommand(NamedTuple):
    """RANGE. With UNCOUNTED, the keys past the returned ones are not counted. Hints may follow (hints.py)."""

    op: int
    flags: int  # SERIALIZABLE, KEYS_ONLY, COUNT_ONLY, UNCOUNTED, ENTRIES_ONLY, WITHOUT_READERS
    key: bytes
    range_end: bytes
    limit: int
    revision: Revision
    sort_order: int
    sort_target: int
    min_mod: Revision
    max_mod: Revision
    min_create: Revision
    max_create: Revision


class LeaseTtlCommand(NamedTuple):
    """LEASE_TTL, which only the leader answers."""

    op: int
    flags: int  # WITH_KEYS
    lease: int


# Control commands of the native protocol (protocol.py).


class KeepAliveCommand(NamedTuple):
    """KEEP_ALIVE."""

    op: int
    leases: list[int]


class WatchCommand(NamedTuple):
    """WATCH_CREATE."""

    op: int
    key: bytes
    range_end: bytes
    start_revision: Revision  # 0 means from now on.
    flags: int  # They are in watching.py.


class WaitCommand(NamedTuple):
    """WAIT."""

    op: int
    condition: int  # The conditions are in watching.py.
    needs_all: bool  # Otherwise the condition has to hold for one key.
    keys: list[bytes]
    after: Revision


# Answers. `status` is OK, and `revision` is that of the store after the command, as in etcd's response header.


class KeyValueFields(NamedTuple):
    """A key-value in an answer."""

    key: bytes
    create_revision: Revision
    mod_revision: Revision
    version: int
    lease: int
    value: bytes


class Failure(NamedTuple):
    """The answer to any command that has failed (raftkv.errors). Its status is FAILED."""

    status: int
    code: str
    may_have_happened: bool
    message: str
    details: dict[str, Any]


class Header(NamedTuple):
    """The beginning of each successful answer of the store, and the whole answer of a command without a result."""

    status: int
    revision: Revision


class PutAnswer(NamedTuple):
    """For PUT."""

    status: int
    revision: Revision
    previous: list[Any] | None


class DeleteAnswer(NamedTuple):
    """For DELETE_RANGE."""

    status: int
    revision: Revision
    deleted: int
    previous: list[list[Any]]


class TxnAnswer(NamedTuple):
    """For TXN and READ_TXN."""

    status: int
    revision: Revision
    succeeded: bool
    responses: list[list[Any]]  # Each is the answer to an operation, with its `op` in the place of `status`.


class LeasedTxnAnswer(NamedTuple):
    """For LEASED_TXN: the answer to its transaction, and the TTL after it was raised to the minimum."""

    status: int
    revision: Revision
    succeeded: bool
    responses: list[list[Any]]
    ttl_ms: int


class NumberAnswer(NamedTuple):
    """The new value for INCREMENT, the new length in bytes for APPEND, or how many keys LEASE_REVOKE deleted."""

    status: int
    revision: Revision
    number: int


class TakeAnswer(NamedTuple):
    """For TAKE."""

    status: int
    revision: Revision
    kvs: list[list[Any]]  # They are as deleted, or as put again.


class GetAnswer(NamedTuple):
    """For GET."""

    status: int
    revision: Revision
    kv: list[Any] | None


class RangeAnswer(NamedTuple):
    """For RANGE."""

    status: int
    revision: Revision
    kvs: list[list[Any]]
    more: bool
    total: int


class LeaseGrantAnswer(NamedTuple):
    """For LEASE_GRANT."""

    status: int
    revision: Revision
    lease: int
    ttl_ms: int


class LeaseTtlAnswer(NamedTuple):
    """For LEASE_TTL."""

    status: int
    revision: Revision
    remaining_ms: int  # It is -1 if there is no such lease.
    ttl_ms: int
    keys: list[bytes]


class LeasesAnswer(NamedTuple):
    """For LEASES."""

    status: int
    revision: Revision
    leases: list[int]  # They are in any order.


class KeepAliveAnswer(NamedTuple):
    """For KEEP_ALIVE."""

    status: int
    revision: Revision
    ttls_ms: list[int]  # Each is the full TTL, counted from before the request, or 0 if there is no such lease.


class WaitAnswer(NamedTuple):
    """For WAIT."""

    status: int
    revision: Revision
    kvs: list[list[Any] | None]  # There is one for each key.


class AuthStatusAnswer(NamedTuple):
    """For AUTH_STATUS."""

    status: int
    revision: Revision
    enabled: bool
    auth_revision: int


class RoleAnswer(NamedTuple):
    """For ROLE_GET. The last field is sent only if the role has quotas."""

    status: int
    revision: Revision
    permissions: list[list[Any]]  # Each has a kind, a key and a range_end.
    quotas: dict[str, list[Any]] | None = None  # Each has the limit, and the usage or None while that is being counted.
