"""Commands and answers, as flat lists: what clients send, what the log replicates, what apply returns.

A command is a list whose first item is its operation. The same list goes from the client's frame into the log entry and
into apply; nothing is copied or rebuilt per request. Operation numbers are stored on disk, so never reuse one. Add new
items only at the end of a command, under a new BATCH_VERSION. Each new write needs a row in wire/versions.py.

Position 1 holds the session sequence of a write (0: no session), or the flags of a read.

| command | items |
|---|---|
| PUT | op, seq, key, value, lease, flags (PREV_KV, IGNORE_VALUE, IGNORE_LEASE) |
| DELETE_RANGE | op, seq, key, range_end, flags (PREV_KV) |
| TXN | op, seq, compares, success, failure; an operation in a branch is PUT, DELETE_RANGE, RANGE or TXN with seq 0 |
| INCREMENT | op, seq, key, delta[, lease if the key is created]; the value is decimal text, a missing key counts as 0, an existing key keeps its lease |
| APPEND | op, seq, key, value[, lease if the key is created]; a missing key counts as empty, an existing key keeps its lease |
| LEASE_GRANT | op, seq, lease id (0: random), ttl_ms (raised to the minimum) |
| LEASE_REVOKE | op, seq, lease id |
| GUARDED | op, seq, [[key, create_revision], ...], command: PUT, DELETE_RANGE, TXN, INCREMENT or APPEND with seq 0, applied only if each key was created at that revision |
| TAKE | op, seq, guards (as GUARDED, or none), prefix, limit, new prefix: the first keys with the prefix are deleted. Unless the new prefix is empty, each is put again under the new prefix, without a lease |
| RESERVED | op, seq, command: TXN or LEASE_GRANT with seq 0, applied from a reserve despite a NOSPACE alarm, an exhausted role quota or a shortage of leases. The leader refuses it when the reserve is used up |
| COMPACT | op, seq, revision: older versions are deleted and cannot be read any more |
| PUBLISH_MEMBER | op, 0, node_id, name, incarnation, client_address, peer_address, version[, priority to lead] (proposed by members only) |
| EXPIRE_SESSIONS | op, 0 (proposed by the leader only): delete the sessions that have expired at the entry's time |
| EXPIRE_LEASES | op, 0, term, [lease id, ...] (proposed by the leader of that term; ignored in an entry of another term) |
| CHECKPOINT_LEASES | op, 0, term, [[lease id, remaining_ms], ...] (as EXPIRE_LEASES): the remaining time that a new leader grants them |
| CREATE_CLUSTER | op, 0, cluster_id, cluster_name, [[node_id, name, peer_address], ...], settings (see wire/settings.py) (the first leader's first entry) |
| SET_ALARM | op, 0, node_id, on: whether that member's store is over its quota (proposed by members only) |
| RECORD_MEMBER | op, 0, node_id, name, peer_address, wants_vote: records a member before a configuration names it (proposed by the leader) |
| FORGET_MEMBER | op, 0, node_id: deletes the record of a member that no configuration names (proposed by the leader) |
| LIMITS_SET | op, seq, {name: value}: change limits of the cluster (wire/limit_changes.py) |
| LIMITS | op, flags (SERIALIZABLE) |
| ALARM | op, seq, member id (any number), kind (wire/alarms.py), on: raise or clear an alarm |
| DOWNGRADE | op, seq, version that is announced, or "" to cancel the announcement; it has no other effect |
| POOL_SET, POOL_SET_MACHINES, POOL_CONFIGURE, POOL_DELETE, POOL_REQUEST, POOL_ASK, POOL_ASK_EXTENDED, POOL_RELEASE, POOL_TICK, POOLS, POOL_QUEUE, POOL_QUEUE_HEAD, POOL_WHY | see wire/pools.py |
| GET | op, flags (SERIALIZABLE), key |
| LEASE_TTL | op, flags (WITH_KEYS), lease id (asked of the leader) |
| LEASES | op, flags (SERIALIZABLE) |
| READ_TXN | op, flags (SERIALIZABLE), compares, success, failure: a TXN that contains only RANGE, in nested branches too |
| AUTH_ENABLE to ROLE_REVOKE_PERMISSION, ROLE_SET_QUOTA, ISSUE_TOKEN, AUTH_STATUS to AUTH_LIST | users, roles and logins: see wire/users.py |
| RANGE | op, flags (SERIALIZABLE, KEYS_ONLY, COUNT_ONLY, UNCOUNTED: do not count keys past the returned ones, ENTRIES_ONLY), key, range_end, limit, revision, sort_order, sort_target, min_mod, max_mod, min_create, max_create |

A compare is [result, target, key, operand, range_end]. A key-value is [key, create_revision, mod_revision, version,
lease, value]. Keys and values are bytes; an absent range_end is b"". Ranges are etcd's: [key, range_end), b"\\0" means
to the end.

| answer | items after the status 0 |
|---|---|
| PUT | revision, previous key-value or None |
| DELETE_RANGE | revision, count deleted, previous key-values |
| TXN, READ_TXN | revision, succeeded, [[op, items of that answer...], ...] |
| INCREMENT | revision, new value (int) |
| APPEND | revision, new length in bytes |
| LEASE_GRANT | revision, lease id, ttl_ms |
| LEASE_REVOKE | revision, count of keys deleted |
| GUARDED, RESERVED | as the command inside |
| TAKE | revision, key-values: as deleted, or as put again |
| COMPACT | revision |
| GET | revision, key-value or None |
| RANGE | revision, key-values, more, count |
| LEASE_TTL | revision, remaining_ms (-1: no such lease), ttl_ms as granted, attached keys |
| LEASES | revision, [lease id, ...] in any order |
| PUBLISH_MEMBER, CREATE_CLUSTER, SET_ALARM, RECORD_MEMBER, FORGET_MEMBER | revision |
| LIMITS_SET | revision |
| LIMITS | revision, {name: value} |
| ALARM | revision, [[member id, kind], ...]: the alarm that was raised or cleared |
| DOWNGRADE | revision, whether it changed anything (only one downgrade can be announced at a time) |
| EXPIRE_SESSIONS | revision, count of sessions dropped |
| EXPIRE_LEASES, CHECKPOINT_LEASES | revision, count of leases changed |
| those of users and roles | see wire/users.py |
| a failure | status 1, code, may_have_happened, message, details (see raftkv.errors) |

`revision` is the store's revision after the command, as in etcd's response header.
"""  # noqa: E501 (a row of a table cannot be wrapped)

from typing import Any, Final, Iterator, Sequence, TypeAlias

import msgpack

from raftkv.common.units import Milliseconds
from raftkv.errors import Corruption, RaftKVError, from_code
from raftkv.wire.pools import POOL_READS, POOL_TICK, POOL_WRITES
from raftkv.wire.users import AUTH_READS, AUTH_WRITES, ISSUE_TOKEN

Command: TypeAlias = list[Any]
Answer: TypeAlias = list[Any]
KeyValueItems: TypeAlias = list[Any]

PUT: Final = 1
DELETE_RANGE: Final = 2
TXN: Final = 3
INCREMENT: Final = 4
APPEND: Final = 5
LEASE_GRANT: Final = 6
LEASE_REVOKE: Final = 7
GUARDED: Final = 8
COMPACT: Final = 9
TAKE: Final = 28
TXN_DEPTH_MAX: Final = 128  # Transactions can be nested at most this deep.
TAKE_KEYS_MAX: Final = 1000
RESERVED: Final = 29
LIMITS_SET: Final = 30
PUBLISH_MEMBER: Final = 32
PRIORITY_MAX: Final = 1000
EXPIRE_SESSIONS: Final = 33
CREATE_CLUSTER: Final = 34
EXPIRE_LEASES: Final = 35
CHECKPOINT_LEASES: Final = 36
SET_ALARM: Final = 37
RECORD_MEMBER: Final = 38
FORGET_MEMBER: Final = 39
ALARM: Final = 40
DOWNGRADE: Final = 41
GET: Final = 64
RANGE: Final = 65
LEASE_TTL: Final = 66
LEASES: Final = 67
READ_TXN: Final = 68
LIMITS: Final = 69

CLIENT_WRITES: Final = AUTH_WRITES | frozenset(
    {
        PUT,
        DELETE_RANGE,
        TXN,
        INCREMENT,
        APPEND,
        LEASE_GRANT,
        LEASE_REVOKE,
        GUARDED,
        COMPACT,
        LIMITS_SET,
        TAKE,
        RESERVED,
        ALARM,
        DOWNGRADE,
        *POOL_WRITES,
    }
)
SYSTEM_WRITES: Final = frozenset(
    {
        PUBLISH_MEMBER,
        EXPIRE_SESSIONS,
        CREATE_CLUSTER,
        EXPIRE_LEASES,
        CHECKPOINT_LEASES,
        SET_ALARM,
        RECORD_MEMBER,
        FORGET_MEMBER,
        ISSUE_TOKEN,
        POOL_TICK,
    }
)
READS: Final = AUTH_READS | POOL_READS | {GET, RANGE, LEASES, READ_TXN, LIMITS}

# Flags of writes.
PREV_KV: Final = 1
IGNORE_VALUE: Final = 2
IGNORE_LEASE: Final = 4

# Flags of reads.
SERIALIZABLE: Final = 1
KEYS_ONLY: Final = 2
COUNT_ONLY: Final = 4
WITH_KEYS: Final = 8
UNCOUNTED: Final = 16
# With this flag, a member may omit all keys except those of a lock's holders and waiters. It applies to a RANGE over
# `entry_range` (queue_entries.py) that is sorted by creation. Members may differ in what they omit, so a transaction
# that writes must not contain the flag. Members before 0.3.2 refuse it.
ENTRIES_ONLY: Final = 32

# The operators and targets of compares, and the sort orders and sort targets of RANGE. The numbers are etcd's.
EQUAL: Final = 0
GREATER: Final = 1
LESS: Final = 2
NOT_EQUAL: Final = 3
COMPARE_VERSION: Final = 0
COMPARE_CREATE: Final = 1
COMPARE_MOD: Final = 2
COMPARE_VALUE: Final = 3
COMPARE_LEASE: Final = 4
SORT_NONE: Final = 0
SORT_ASCEND: Final = 1
SORT_DESCEND: Final = 2
SORT_KEY: Final = 0
SORT_VERSION: Final = 1
SORT_CREATE: Final = 2
SORT_MOD: Final = 3
SORT_VALUE: Final = 4

OK: Final = 0
FAILED: Final = 1

BATCH_VERSION: Final = 1

WriteGroupItems: TypeAlias = list[Any]
"""The writes of one connection.

The items are [session id (16 bytes) or None, register, ack_below, user or None, auth_revision, [command, ...]].
`register` creates the session if it is not known. Sequences below `ack_below` were answered and will never be retried.
"""

_pack = msgpack.Packer(autoreset=True, use_bin_type=True).pack


def encode_batch(time_ms: Milliseconds, groups: list[WriteGroupItems]) -> bytes:
    """Encode a batch of writes as the data of a log entry of kind ENTRY_COMMANDS.

    `time_ms` is the proposer's reading of the cluster's replicated clock.
    """
    data: bytes = _pack([BATCH_VERSION, time_ms, groups])
    return data


def decode_batch(data: bytes) -> tuple[Milliseconds, list[WriteGroupItems]]:
    """Undo encode_batch. Raises Corruption for an unknown version."""
    version, time_ms, groups = msgpack.unpackb(data, raw=False, strict_map_key=False)
    if version != BATCH_VERSION:
        raise Corruption(
            f"log entry has batch version {version}, this version supports {BATCH_VERSION}: upgrade this member"
        )
    return time_ms, groups


def failure(error: RaftKVError) -> Answer:
    """The answer that carries an error."""
    return [FAILED, error.code, error.may_have_happened, error.message, error.details]


def error_of(answer: Answer) -> RaftKVError:
    """The error that a failure answer carries."""
    _, code, may_have_happened, message, details = answer[:5]
    return from_code(code, message, may_have_happened=may_have_happened, details=details)


def prefix_range_end(prefix: bytes) -> bytes:
    """The range_end that covers all keys with `prefix`.

    If the prefix is empty or has only 0xff bytes, this is b"\\0", which means the end of the key space.
    """
    trimmed = prefix.rstrip(b"\xff")
    if not trimmed:
        return b"\0"
    return trimmed[:-1] + bytes((trimmed[-1] + 1,))


def only_reads(command: Sequence[Any]) -> bool:
    """Whether a TXN and its nested ones contain only reads. The command need not be valid."""
    return all(
        type(operation) is list
        and bool(operation)
        and (operation[0] == RANGE or (operation[0] == TXN and len(operation) == 5 and only_reads(operation)))
        for branch in command[3:5]
        if type(branch) is list
        for operation in branch
    )


def as_read(command: Command) -> Command:
    """Turn a read-only TXN into a READ_TXN, which needs no log entry. Other commands are returned unchanged.

    The READ_TXN is serializable if all its ranges are.
    """
    if command[0] != TXN or not only_reads(command):
        return command
    ranges = list(_ranges(command))
    stale = bool(ranges) and all(operation[1] & SERIALIZABLE for operation in ranges)
    return [READ_TXN, SERIALIZABLE if stale else 0, *command[2:]]


def _ranges(command: Command) -> Iterator[Command]:
    for branch in command[3:5]:
        for operation in branch:
            if operation[0] == TXN:
                yield from _ranges(operation)
            else:
                yield operation


def command_bytes(command: Command) -> int:
    """The size that a valid write counts towards batch and queue limits: its data plus a surcharge for applying it.

    An entry is applied without yielding. Without the surcharge, a batch of one megabyte could hold 16,000 empty puts,
    which block the event loop for 33 ms. A write that stores an existing value again has a further surcharge. Without
    it, one entry of 2,000 short appends could need 2 GiB.
    """
    return _sent_bytes(command) + _REWRITE_BYTES * min(_count_rewrites(command), _REWRITES_COUNTED_MAX)


def _count_rewrites(command: Command) -> int:
    """How many values a write can store again without containing them."""
    operation: int = command[0]
    if operation == PUT:
        return 1 if command[5] & IGNORE_VALUE else 0
    if operation == TXN:
        total = 0
        branches: list[Command] = command[3] + command[4]
        for inner in branches:
            total += _count_rewrites(inner)
        return total
    if operation in (GUARDED, RESERVED):
        return _count_rewrites(command[-1])
    # A take moves one large value, or several that are small together.
    return 1 if operation == APPEND or (operation == TAKE and command[5]) else 0


def _sent_bytes(command: Command) -> int:
    operation: int = command[0]
    if operation in (PUT, APPEND):
        return len(command[2]) + len(command[3]) + _COMMAND_OVERHEAD_BYTES
    if operation == TXN:
        total = (len(command[2]) + 1) * _COMPARE_BYTES
        branches: list[Command] = command[3] + command[4]
        for inner in branches:
            total += _sent_bytes(inner)
        return total
    # This is a shortcut: the final `return` gives the same result, but these operations are common in transactions.
    if operation in (DELETE_RANGE, RANGE):
        return len(command[2]) + _COMMAND_OVERHEAD_BYTES
    if operation in _SMALL or operation in AUTH_WRITES:
        return _COMMAND_OVERHEAD_BYTES
    if operation in POOL_WRITES:
        return _POOL_BYTES
    if operation == RESERVED:
        return _sent_bytes(command[2])
    if operation in (GUARDED, TAKE):
        guard_bytes = sum(len(key) + _COMMAND_OVERHEAD_BYTES for key, _ in command[2])
        if operation == GUARDED:
            return guard_bytes + _sent_bytes(command[3])
        keys_max: int = command[4]
        return guard_bytes + len(command[3]) + len(command[5]) + keys_max * _COMMAND_OVERHEAD_BYTES
    return len(command[2]) + _COMMAND_OVERHEAD_BYTES


def plain_puts_bytes(commands: Sequence[Command]) -> int:
    """The sum of `command_bytes` for valid PUTs without flags."""
    return len(commands) * _COMMAND_OVERHEAD_BYTES + sum([len(key) + len(value) for _, _, key, value, _, _ in commands])


_COMMAND_OVERHEAD_BYTES: Final = 512
_COMPARE_BYTES: Final = 256
_REWRITE_BYTES: Final = 32 * 1024
_REWRITES_COUNTED_MAX: Final = 32  # So many fill an entry. More could make a transaction too large for the queue.
# Each pool command runs the scheduler, which can take milliseconds. It counts as this many bytes, so that only a few
# fit into one log entry.
_POOL_BYTES: Final = 64 * 1024
_SMALL: Final = frozenset({LEASE_GRANT, LEASE_REVOKE, COMPACT, ALARM, DOWNGRADE, LIMITS_SET})
