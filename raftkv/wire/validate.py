"""Checks commands without looking at any state: shape, sizes, flags, operation count, duplicate keys.

The checks are pure, so three places share them: a client before it sends, a member before it proposes, and apply, which
must survive anything in the log. The order of checks and the duplicate-key rule are etcd's (checkTxnRequest and
checkIntervals in its server/etcdserver/api/v3rpc/key.go).
"""

from typing import Any, Callable, Final, Sequence

from raftkv.common.limits import Limits
from raftkv.errors import (
    InvalidRequest,
    KeyEmpty,
    KeyNotFound,
    KeyTooLarge,
    LeaseProvided,
    LeaseTtlTooLarge,
    ProtocolError,
    RequestTooLarge,
    TooManyOperations,
    ValueProvided,
    ValueTooLarge,
)
from raftkv.errors.base import how_to_raise
from raftkv.wire.alarms import ALARM_CHECKS
from raftkv.wire.commands import (
    APPEND,
    COMPACT,
    COMPARE_LEASE,
    COMPARE_VALUE,
    COUNT_ONLY,
    DELETE_RANGE,
    ENTRIES_ONLY,
    GET,
    GUARDED,
    IGNORE_LEASE,
    IGNORE_VALUE,
    INCREMENT,
    KEY_FIELD,
    KEYS_ONLY,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TTL,
    LEASED_TXN,
    LEASES,
    LIMITS,
    LIMITS_SET,
    NOT_EQUAL,
    PREV_KV,
    PUT,
    RANGE,
    READ_TXN,
    RESERVED,
    SERIALIZABLE,
    SORT_DESCEND,
    SORT_VALUE,
    TAKE,
    TAKE_KEYS_MAX,
    TXN,
    TXN_DEPTH_MAX,
    UNCOUNTED,
    WITH_KEYS,
    WITHOUT_READERS,
    only_reads,
    unwrap,
)
from raftkv.wire.hints import HINT_TEXT_BYTES_MAX, HINT_TEXTS_MAX, HINTS_FIELD, HINTS_MAX
from raftkv.wire.intervals import check_intervals
from raftkv.wire.layouts import PutCommand
from raftkv.wire.limit_changes import check_limits_set
from raftkv.wire.pools import POOL_CHECKS
from raftkv.wire.settings import Settings
from raftkv.wire.users import AUTH_CHECKS

_INT64_MIN: Final = -(2**63)
_INT64_MAX: Final = 2**63 - 1

_PUT_FLAGS: Final = PREV_KV | IGNORE_VALUE | IGNORE_LEASE
_READ_FLAGS: Final = SERIALIZABLE | KEYS_ONLY | COUNT_ONLY
_RANGE_FLAGS: Final = _READ_FLAGS | UNCOUNTED

LEASE_TTL_MS_MAX: Final = 9_000_000_000 * 1000  # This is etcd's maximum lease TTL.


def check_request(message: Any) -> tuple[int, int, list[Any]]:
    """Split a request into its id, timeout and command. Raises ProtocolError if it is malformed."""
    if type(message) is not list or len(message) != 3:
        raise ProtocolError("a request must be an array of id, timeout and command")
    request_id, timeout_ms, command = message
    if type(request_id) is not int or type(timeout_ms) is not int or type(command) is not list or not command:
        raise ProtocolError("a request must be an array of id, timeout and command")
    if request_id < 0 or timeout_ms < 0 or type(command[0]) is not int:
        raise ProtocolError("request id, timeout and operation must be integers of 0 or more")
    return request_id, timeout_ms, command


def validate(command: Any, bounds: Limits | Settings) -> None:
    """Refuse a client's command if it is invalid whatever the store contains. Reads no state and changes nothing.

    Raises InvalidRequest or one of its kinds (key_empty, key_too_large, value_too_large, request_too_large,
    too_many_operations, duplicate_key, value_provided, lease_provided, lease_ttl_too_large), or KeyNotFound for an
    empty operation in a transaction, as etcd does.
    """
    if type(command) is not list or len(command) < 2 or type(command[0]) is not int:
        raise InvalidRequest("a command must be a list that starts with its operation")
    check = _CHECKS.get(command[0])
    if check is None:
        raise InvalidRequest(f"operation {command[0]} is not known")
    if not _is_int64(command[1]) or command[1] < 0:
        raise InvalidRequest("sequence and flags must be integers of 0 or more")
    if check(command, bounds) > bounds.request_bytes_max:
        raise RequestTooLarge(
            f"the request has more than {bounds.request_bytes_max} bytes of keys and values (request_bytes_max): "
            f"split it; {how_to_raise('request_bytes_max')}"
        )


# Each `_check_*` function for a command returns the total size of the command's keys and values.


def count_plain_puts(commands: Sequence[Any], start: int, key_bytes_max: int, value_bytes_max: int) -> int:
    """How many commands from `start` on are certainly valid PUTs without lease and flags.

    This fast path takes a third of the time of `validate`. `value_bytes_max` must be small enough that such a value and
    the largest key fit into a request.
    """
    for number in range(start, len(commands)):
        command = commands[number]
        if type(command) is not list or len(command) != 6:
            return number - start
        op, sequence, key, value, lease, flags = command  # PutCommand
        if not (
            op == PUT
            and type(op) is type(lease) is type(flags) is type(sequence) is int
            and type(key) is type(value) is bytes
            and not (lease or flags)
            and 0 < len(key) <= key_bytes_max
            and len(value) <= value_bytes_max
            and 0 <= sequence <= _INT64_MAX
        ):
            return number - start
    return len(commands) - start


def is_plain_put(command: Any, key_bytes_max: int, value_bytes_max: int) -> bool:
    """Whether `command` is certainly a valid PUT without lease and flags (see `count_plain_puts`)."""
    return count_plain_puts((command,), 0, key_bytes_max, value_bytes_max) == 1


def count_plain_gets(commands: Sequence[Any], start: int, key_bytes_max: int) -> int:
    """How many commands from `start` on are certainly valid linearizable GETs without flags."""
    for number in range(start, len(commands)):
        command = commands[number]
        if type(command) is not list or len(command) != 3:
            return number - start
        op, flags, key = command  # GetCommand
        if not (
            op == GET
            and type(op) is type(flags) is int
            and not flags
            and type(key) is bytes
            and 0 < len(key) <= key_bytes_max
        ):
            return number - start
    return len(commands) - start


def plain_value_bytes_max(bounds: Limits | Settings) -> int:
    """The `value_bytes_max` for `count_plain_puts`: a value of this size fits into a request with any valid key."""
    return min(bounds.value_bytes_max, bounds.request_bytes_max - bounds.key_bytes_max)


def _check_put(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, key, value, lease, flags = _fields(command, 6, "PUT")  # PutCommand
    key_bytes = _key_bytes(key, bounds.key_bytes_max)
    if type(flags) is not int or flags & ~_PUT_FLAGS:
        raise InvalidRequest("PUT has unknown flags")
    if not _is_int64(lease):
        raise InvalidRequest("the lease is not a 64-bit integer")
    value_bytes = _value_bytes(value, bounds)
    if flags & IGNORE_VALUE and value:
        raise ValueProvided()
    if flags & IGNORE_LEASE and lease:
        raise LeaseProvided()
    return key_bytes + value_bytes


def _check_delete_range(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, key, range_end, flags = _fields(command, 5, "DELETE_RANGE")  # DeleteCommand
    if type(flags) is not int or flags & ~PREV_KV:
        raise InvalidRequest("DELETE_RANGE has unknown flags")
    return _range_bytes(key, range_end, bounds)


def _check_increment(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, key, delta = _fields_and_lease(command, "INCREMENT")  # IncrementCommand
    if not _is_int64(delta):
        raise InvalidRequest("the delta is not a 64-bit integer")
    return _key_bytes(key, bounds.key_bytes_max)


def _check_append(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, key, value = _fields_and_lease(command, "APPEND")  # AppendCommand
    return _key_bytes(key, bounds.key_bytes_max) + _value_bytes(value, bounds)


def _fields_and_lease(command: Sequence[Any], name: str) -> Sequence[Any]:
    """Return the first four items of the command. If a fifth item, the lease id, is present, check it."""
    if len(command) == 5 and not _is_int64(command[4]):
        raise InvalidRequest(f"the lease of {name} is not a 64-bit integer")
    return _fields(command[:4] if len(command) == 5 else command, 4, name)


def _check_lease_grant(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, lease_id, ttl_ms = _fields(command, 4, "LEASE_GRANT")  # LeaseGrantCommand
    if not _is_int64(lease_id) or not _is_int64(ttl_ms):
        raise InvalidRequest("id and TTL of a lease must be 64-bit integers")
    if ttl_ms > LEASE_TTL_MS_MAX:
        raise LeaseTtlTooLarge()
    return 0


def _check_lease_revoke(command: Sequence[Any], bounds: Limits | Settings) -> int:
    if not _is_int64(_fields(command, 3, "LEASE_REVOKE")[2]):
        raise InvalidRequest("the id of a lease must be a 64-bit integer")
    return 0


def _check_compact(command: Sequence[Any], bounds: Limits | Settings) -> int:
    if not _is_int64(_fields(command, 3, "COMPACT")[2]):
        raise InvalidRequest("the revision is not a 64-bit integer")
    return 0


def _check_lease_ttl(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, flags, lease_id = _fields(command, 3, "LEASE_TTL")  # LeaseTtlCommand
    if flags & ~WITH_KEYS or not _is_int64(lease_id):
        raise InvalidRequest("LEASE_TTL has unknown flags, or an id that is not a 64-bit integer")
    return 0


def _check_leases(command: Sequence[Any], bounds: Limits | Settings) -> int:
    if _fields(command, 2, "LEASES")[1] & ~SERIALIZABLE:
        raise InvalidRequest("LEASES has unknown flags")
    return 0


def _check_limits(command: Sequence[Any], bounds: Limits | Settings) -> int:
    if _fields(command, 2, "LIMITS")[1] & ~SERIALIZABLE:
        raise InvalidRequest("LIMITS has unknown flags")
    return 0


def _check_guarded(command: Sequence[Any], bounds: Limits | Settings) -> int:
    """Check a GUARDED, which wraps a write in conditions on the create revisions of keys.

    Only the outer command has a sequence number, which the client's session uses to deduplicate retries.
    """
    _, _, guards, inner = _fields(command, 4, "GUARDED")  # GuardedCommand
    if not guards:
        raise InvalidRequest("GUARDED needs a list of guards")
    total = _guard_bytes(guards, bounds)
    if type(inner) is not list or len(inner) < 2 or type(inner[0]) is not int or inner[0] not in _GUARDED_WRITES:
        raise InvalidRequest("a guarded write must be PUT, DELETE_RANGE, TXN, INCREMENT or APPEND")
    if type(inner[1]) is not int or inner[1] != 0:
        raise InvalidRequest("a guarded write must not have a sequence of its own")
    return total + _CHECKS[inner[0]](inner, bounds)


_GUARDED_WRITES: Final = frozenset({PUT, DELETE_RANGE, TXN, INCREMENT, APPEND})


def _check_reserved(command: Sequence[Any], bounds: Limits | Settings) -> int:
    inner = _fields(command, 3, "RESERVED")[2]
    if type(inner) is not list or len(inner) < 2 or type(inner[0]) is not int or inner[0] not in (TXN, LEASE_GRANT):
        raise InvalidRequest("a write that uses the reserve must be TXN or LEASE_GRANT")
    if type(inner[1]) is not int or inner[1] != 0:
        raise InvalidRequest("a write that uses the reserve must not have a sequence of its own")
    return _CHECKS[inner[0]](inner, bounds)


def _check_leased_txn(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, ttl_ms, inner = _fields(command, 4, "LEASED_TXN")  # LeasedTxnCommand
    _check_lease_grant([LEASE_GRANT, 0, 0, ttl_ms], bounds)
    if type(inner) is not list or len(inner) < 2 or type(inner[0]) is not int or inner[0] not in (TXN, GUARDED):
        raise InvalidRequest("a write that grants its lease must be a TXN")
    if type(inner[1]) is not int or inner[1] != 0:
        raise InvalidRequest("a write that grants its lease must not have a sequence of its own")
    total = _CHECKS[inner[0]](inner, bounds)
    txn = unwrap(inner)
    if txn[0] == TXN:
        _, _, _, success, failure = txn  # TxnCommand
        writes = [operation for operation in success + failure if operation[0] != RANGE]
        if len(writes) == 1 and writes[0][0] == PUT and writes[0] in success and PutCommand(*writes[0]).lease:
            return total
    raise InvalidRequest("LEASED_TXN needs a TXN whose only write is a put with a lease in its success branch")


def _guard_bytes(guards: Any, bounds: Limits | Settings) -> int:
    if type(guards) is not list:
        raise InvalidRequest("the guards of a write must be a list")
    if len(guards) > bounds.txn_operations_max:
        raise TooManyOperations(
            "the write has more guards than a transaction may have operations (txn_operations_max); "
            + how_to_raise("txn_operations_max")
        )
    total = 0
    for guard in guards:
        if type(guard) is not list or len(guard) != 2 or not _is_int64(guard[1]) or guard[1] <= 0:
            raise InvalidRequest("a guard must be a key and the revision above 0 that created it")
        total += _key_bytes(guard[0], bounds.readable_key_bytes_max)
    return total


def _check_take(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, _, guards, prefix, limit, new_prefix = _fields(command, 6, "TAKE")  # TakeCommand
    total = _guard_bytes(guards, bounds) + _key_bytes(prefix, bounds.readable_key_bytes_max)
    if type(limit) is not int or not 0 < limit <= TAKE_KEYS_MAX:
        raise InvalidRequest(f"the limit of TAKE must be 1 to {TAKE_KEYS_MAX} keys")
    if new_prefix == b"":
        return total
    total += _key_bytes(new_prefix, bounds.key_bytes_max)
    # If the prefixes overlapped, TAKE could delete and put the same key in one revision.
    if prefix.startswith(new_prefix) or new_prefix.startswith(prefix):
        raise InvalidRequest("neither prefix of TAKE may begin with the other")
    return total


def _check_get(command: Sequence[Any], bounds: Limits | Settings) -> int:
    _, flags, key = _fields(command, 3, "GET")  # GetCommand
    if flags & ~_READ_FLAGS:
        raise InvalidRequest("GET has unknown flags")
    return _key_bytes(key, bounds.readable_key_bytes_max)


def _check_range(command: Sequence[Any], bounds: Limits | Settings, known_flags: int = _RANGE_FLAGS) -> int:
    _, flags, key, range_end, _, _, sort_order, sort_target, _, _, _, _ = _fields(command, 12, "RANGE")  # RangeCommand
    if flags & ~known_flags:
        raise InvalidRequest("RANGE has unknown flags")
    for number in command[4:]:
        if type(number) is not int or (number and not _is_int64(number)):  # 0 is common, so it skips the call.
            raise InvalidRequest("limit, revision, sorting and bounds of RANGE must be 64-bit integers")
    key_bytes = _range_bytes(key, range_end, bounds)
    if not 0 <= sort_order <= SORT_DESCEND or not 0 <= sort_target <= SORT_VALUE:
        raise InvalidRequest("invalid sort option")
    return key_bytes


def _check_range_with_hints(command: Sequence[Any], bounds: Limits | Settings) -> int:
    """Check a RANGE outside a transaction, which may have hints."""
    if len(command) != HINTS_FIELD + 1:
        return _check_range(command, bounds)
    plain = command[:HINTS_FIELD]
    key_bytes = _check_range(plain, bounds, SERIALIZABLE | UNCOUNTED)
    _, flags, _, _, _, _, sort_order, sort_target, *filters = plain  # RangeCommand
    if not flags & UNCOUNTED or sort_order or sort_target or any(filters):
        raise InvalidRequest("a RANGE with hints cannot count, sort, or filter by revision")
    hints = command[HINTS_FIELD]
    if type(hints) is not list or not 0 < len(hints) <= HINTS_MAX:
        raise InvalidRequest(f"the hints of RANGE must be a list of 1 to {HINTS_MAX} hints")
    for texts in hints:
        if type(texts) is not list or not 0 < len(texts) <= HINT_TEXTS_MAX:
            raise InvalidRequest(f"a hint must be a list of 1 to {HINT_TEXTS_MAX} texts")
        for text in texts:
            if type(text) is not bytes or not 0 < len(text) <= HINT_TEXT_BYTES_MAX:
                raise InvalidRequest(f"a text of a hint must be 1 to {HINT_TEXT_BYTES_MAX} bytes")
    return key_bytes


def _check_read_txn(command: Sequence[Any], bounds: Limits | Settings) -> int:
    range_flags = _RANGE_FLAGS | ENTRIES_ONLY | WITHOUT_READERS
    total = _TxnCheck(bounds, range_flags).txn_bytes(command, bounds.txn_operations_max, 0)
    if command[1] & ~SERIALIZABLE:
        raise InvalidRequest("READ_TXN has unknown flags")
    if not only_reads(command):
        raise InvalidRequest("READ_TXN can contain only RANGE")
    return total


def _check_txn(command: Sequence[Any], bounds: Limits | Settings) -> int:
    check = _TxnCheck(bounds, _RANGE_FLAGS)
    total = check.txn_bytes(command, bounds.txn_operations_max, 0)
    if check.may_write_a_key_twice():
        _, _, _, success, failure = command  # TxnCommand
        for branch in (success, failure):
            check_intervals(branch)
    return total


_CHECKS: Final[dict[int, Callable[[Sequence[Any], Limits | Settings], int]]] = {
    PUT: _check_put,
    DELETE_RANGE: _check_delete_range,
    TXN: _check_txn,
    INCREMENT: _check_increment,
    APPEND: _check_append,
    LEASE_GRANT: _check_lease_grant,
    LEASE_REVOKE: _check_lease_revoke,
    GUARDED: _check_guarded,
    TAKE: _check_take,
    RESERVED: _check_reserved,
    LEASED_TXN: _check_leased_txn,
    COMPACT: _check_compact,
    LIMITS_SET: check_limits_set,
    LIMITS: _check_limits,
    LEASE_TTL: _check_lease_ttl,
    LEASES: _check_leases,
    GET: _check_get,
    RANGE: _check_range_with_hints,
    READ_TXN: _check_read_txn,
    **AUTH_CHECKS,
    **POOL_CHECKS,
    **ALARM_CHECKS,
}


class _TxnCheck:
    """One pass over a transaction and its nested ones. It records the keys that any branch writes.

    Every member checks every transaction, so the `_usual_*` methods are fast paths for the common operations. They
    return 0 for all others, valid or not, and the full checks then decide.
    """

    __slots__ = ("bounds", "deletes", "deletes_ranges", "key_bytes_max", "puts", "range_flags", "value_bytes_max")

    def __init__(self, bounds: Limits | Settings, range_flags: int) -> None:
        self.bounds = bounds
        self.range_flags = range_flags
        # Only puts have this limit. If it was lowered, existing longer keys can still be read and deleted.
        self.key_bytes_max: int = bounds.key_bytes_max
        self.value_bytes_max: int = bounds.value_bytes_max
        self.puts: list[bytes] = []
        self.deletes: list[bytes] = []
        self.deletes_ranges = False

    def may_write_a_key_twice(self) -> bool:
        """False if no key is put twice, or put and deleted, even with all branches taken together."""
        if not self.puts:
            return False
        keys = set(self.puts)
        return self.deletes_ranges or len(keys) < len(self.puts) or not keys.isdisjoint(self.deletes)

    def txn_bytes(self, command: Sequence[Any], operations_max: int, depth: int) -> int:
        """Check a TXN and return the size of its keys and values.

        The operation limit of a nested transaction is its parent's limit minus the parent's longest list of compares or
        operations. This bounds the recursion.
        """
        _, _, compares, success, failure = _fields(command, 5, "TXN")  # TxnCommand
        if type(compares) is not list or type(success) is not list or type(failure) is not list:
            raise InvalidRequest("compares and branches of TXN must be lists")
        # The calls are nested because mypyc optimizes `max` only if it has two arguments.
        widest = max(len(compares), max(len(success), len(failure)))
        if widest > operations_max:
            raise TooManyOperations(
                f"the transaction has more operations than the limit of {self.bounds.txn_operations_max} "
                f"(txn_operations_max): split it; {how_to_raise('txn_operations_max')}"
            )
        # A high txn_operations_max would allow nesting that is too deep for msgpack to encode into the log. The state
        # machine, whose `bounds` are Settings, skips this check: it must accept what is already in the log.
        if depth > TXN_DEPTH_MAX and isinstance(self.bounds, Limits):
            raise TooManyOperations(f"transactions can be nested at most {TXN_DEPTH_MAX} deep")
        total = 0
        for compare in compares:
            total += self._usual_compare_bytes(compare) or _compare_bytes(compare, self.bounds)
        left = operations_max - widest
        for operation in success + failure:
            total += self._usual_operation_bytes(operation) or self._operation_bytes(operation, left, depth)
        return total

    def _usual_compare_bytes(self, compare: Any) -> int:
        """Fast path for a compare of a revision, a version or a lease."""
        if type(compare) is not list or len(compare) != 5:
            return 0
        result, target, key, operand, range_end = compare  # CompareFields
        if (
            type(result) is int
            and type(target) is int
            and type(key) is bytes
            and type(operand) is int
            and type(range_end) is bytes
            and 0 <= result <= NOT_EQUAL
            and 0 <= target <= COMPARE_LEASE
            and target != COMPARE_VALUE
            and 0 < len(key) <= self.key_bytes_max
            and len(range_end) <= self.key_bytes_max
            and operand.bit_length() < 64
        ):
            return len(key) + len(range_end)
        return 0

    def _usual_operation_bytes(self, operation: Any) -> int:
        """Fast path for a PUT, or a single-key DELETE_RANGE or RANGE, without options."""
        if type(operation) is not list or (fields := len(operation)) < 5:
            return 0
        # The variables are named after the items of a PUT. For a RANGE, `sequence` gets its flags and `flags` gets its
        # last filter (max_create). The fast path requires both to be 0 in either case.
        kind, sequence, key, data, flags = operation[0], operation[1], operation[2], operation[3], operation[-1]
        if not (
            type(kind) is int
            and type(sequence) is int
            and type(key) is bytes
            and type(data) is bytes
            and type(flags) is int
            and sequence == 0
            and flags == 0
            and 0 < (key_bytes := len(key)) <= self.key_bytes_max
        ):
            return 0
        if kind == PUT and fields == 6:
            lease, value_bytes = operation[4], len(data)
            if value_bytes > self.value_bytes_max or type(lease) is not int or (lease and not _is_int64(lease)):
                return 0
            self.puts.append(key)
            return key_bytes + value_bytes
        if kind == DELETE_RANGE and fields == 5 and not data:
            self.deletes.append(key)
            return key_bytes
        if kind == RANGE and fields == 12 and not data:
            for place in range(4, 12):
                number = operation[place]
                if type(number) is not int or number:
                    return 0
            return key_bytes
        return 0

    def _operation_bytes(self, operation: Any, operations_max: int, depth: int) -> int:
        if type(operation) is not list:
            raise InvalidRequest("an operation of TXN must be a list")
        if not operation:
            raise KeyNotFound("the operation is empty")
        kind = operation[0]
        if type(kind) is not int or kind not in _BRANCH_OPERATIONS:
            raise InvalidRequest("an operation of TXN must be PUT, DELETE_RANGE, RANGE or TXN")
        if (
            len(operation) < 2
            or type(operation[1]) is not int
            or (operation[1] != 0 if kind != RANGE else operation[1] < 0)
        ):
            raise InvalidRequest("an operation of TXN must not have a sequence of its own")
        if kind == TXN:
            return self.txn_bytes(operation, operations_max, depth + 1)
        if kind == RANGE:
            return _check_range(operation, self.bounds, self.range_flags)
        total = _CHECKS[kind](operation, self.bounds)
        if kind == PUT:
            self.puts.append(operation[KEY_FIELD])
            return total
        _, _, key, range_end, _ = operation  # DeleteCommand
        if range_end:
            self.deletes_ranges = True
        else:
            self.deletes.append(key)
        return total


_BRANCH_OPERATIONS: Final = frozenset({PUT, DELETE_RANGE, RANGE, TXN})


def _compare_bytes(compare: Any, bounds: Limits | Settings) -> int:
    if type(compare) is not list or len(compare) != 5:
        raise InvalidRequest("a compare must be a list of result, target, key, operand and range_end")
    result, target, key, operand, range_end = compare  # CompareFields
    if type(result) is not int or not 0 <= result <= NOT_EQUAL:
        raise InvalidRequest("the result of a compare is not known")
    if type(target) is not int or not 0 <= target <= COMPARE_LEASE:
        raise InvalidRequest("the target of a compare is not known")
    total = _range_bytes(key, range_end, bounds)
    if target == COMPARE_VALUE:
        if operand is not None and type(operand) is not bytes:
            raise InvalidRequest("the operand of a value compare is not bytes")
        return total + len(operand or b"")
    if operand is not None and not _is_int64(operand):
        raise InvalidRequest("the operand of a compare is not a 64-bit integer")
    return total


def _fields(command: Sequence[Any], count: int, name: str) -> Sequence[Any]:
    if len(command) != count:
        raise InvalidRequest(f"{name} has {count} items, not {len(command)}")
    return command


def _is_int64(value: Any) -> bool:
    # Under mypyc, `bit_length` is faster than a comparison with 64-bit bounds, which would use Python objects.
    return type(value) is int and (value.bit_length() < 64 or value == _INT64_MIN)


def _key_bytes(key: Any, bytes_max: int) -> int:
    if type(key) is not bytes:
        raise InvalidRequest("the key is not bytes")
    if not key:
        raise KeyEmpty()
    if len(key) > bytes_max:
        raise KeyTooLarge(
            f"the key has {len(key)} bytes, at most {bytes_max} are accepted (key_bytes_max); "
            + how_to_raise("key_bytes_max")
        )
    return len(key)


def _range_bytes(key: Any, range_end: Any, bounds: Limits | Settings) -> int:
    """Check a range and return its size.

    Its bounds may be one byte longer than the longest key, because a next page starts at the last key plus a zero byte.
    """
    if type(range_end) is not bytes:
        raise InvalidRequest("range_end is not bytes")
    bytes_max = bounds.readable_key_bytes_max + 1
    if len(range_end) > bytes_max:
        raise KeyTooLarge(
            f"range_end has {len(range_end)} bytes, at most {bytes_max} are accepted (key_bytes_max); "
            + how_to_raise("key_bytes_max")
        )
    return _key_bytes(key, bytes_max) + len(range_end)


def _value_bytes(value: Any, bounds: Limits | Settings) -> int:
    if type(value) is not bytes:
        raise InvalidRequest("the value is not bytes")
    if len(value) > bounds.value_bytes_max:
        raise ValueTooLarge(
            f"the value has {len(value)} bytes, at most {bounds.value_bytes_max} are accepted (value_bytes_max); "
            + how_to_raise("value_bytes_max")
        )
    return len(value)
