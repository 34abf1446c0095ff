"""Transactions: comparisons, operations, and the builder that `txn()` of both clients returns.

    await kv.txn().if_(Value("job") == b"queued").then(Put("job", "running")).else_(Get("job")).commit()

Comparisons and operations do not belong to a client, so they can be built anywhere and reused. The builder is given
the function that sends a command, and `commit` returns what that function returns: a result, or an awaitable.
"""

from typing import Any, Callable, Final, Generic, Sequence, TypeAlias, TypeVar

from raftkv.client.sansio import requests
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.requests import Bytes, Guard, LeaseId, SortBy, as_bytes
from raftkv.common.guesses import advises_on_names
from raftkv.common.units import Revision
from raftkv.errors import TooManyOperations
from raftkv.wire import builders
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_LEASE,
    COMPARE_MOD,
    COMPARE_VALUE,
    COMPARE_VERSION,
    EQUAL,
    GREATER,
    KEY_FIELD,
    LESS,
    NOT_EQUAL,
    TXN_DEPTH_MAX,
    Command,
    prefix_range_end,
)
from raftkv.wire.layouts import CompareFields

Result_co = TypeVar("Result_co", covariant=True)

_SYMBOLS: Final = {EQUAL: "==", GREATER: ">", LESS: "<", NOT_EQUAL: "!="}


class Compare:
    """One comparison of a transaction; made by comparing a Value, Version, CreateRevision, ModRevision or Lease."""

    __slots__ = ("items",)

    def __init__(self, items: list[Any]) -> None:
        assert len(items) == 5, "result, target, key, operand, range_end"
        self.items = items

    def __bool__(self) -> bool:
        # `if_(Value("a") == b"1" and Version("b") == 0)` would silently drop the first comparison.
        raise TypeError("the cluster evaluates the comparison: pass it to if_(), several as several arguments")

    def __repr__(self) -> str:
        fields = CompareFields(*self.items)
        return f"<compare {fields.key!r} {_SYMBOLS[fields.result]} {fields.operand!r}>"


class _Operand:
    """The left side of a comparison. With `prefix=True`, the comparison must hold for every key with that prefix."""

    __slots__ = ("_key", "_range_end")
    __hash__ = None  # type: ignore[assignment]  # equality makes a Compare, so it cannot find things in a dict

    _target: int

    def __init__(self, key: Bytes, *, prefix: bool = False) -> None:
        self._key = as_bytes(key)
        self._range_end = prefix_range_end(self._key) if prefix else b""

    def _compare(self, result: int, operand: bytes | int) -> Compare:
        return Compare(builders.compare(result, self._target, self._key, operand, self._range_end))


class Value(_Operand):
    """The value of a key, for comparisons in a transaction: `Value("job/1") == "queued"`.

    Compare it with bytes or text by `==`, `!=`, `<` or `>`. If the key does not exist, no comparison holds, not even
    `!=`.

    Args:
        key: The key to compare.
        prefix: Treat `key` as a prefix. The comparison must then hold for every key with that prefix.
    """

    __slots__ = ()
    _target = COMPARE_VALUE

    def __eq__(self, operand: Bytes) -> Compare:  # type: ignore[override]
        return self._compare(EQUAL, as_bytes(operand))

    def __ne__(self, operand: Bytes) -> Compare:  # type: ignore[override]
        return self._compare(NOT_EQUAL, as_bytes(operand))

    def __gt__(self, operand: Bytes) -> Compare:
        return self._compare(GREATER, as_bytes(operand))

    def __lt__(self, operand: Bytes) -> Compare:
        return self._compare(LESS, as_bytes(operand))


class _NumberOperand(_Operand):
    __slots__ = ()

    def __eq__(self, operand: int) -> Compare:  # type: ignore[override]
        return self._compare(EQUAL, operand)

    def __ne__(self, operand: int) -> Compare:  # type: ignore[override]
        return self._compare(NOT_EQUAL, operand)

    def __gt__(self, operand: int) -> Compare:
        return self._compare(GREATER, operand)

    def __lt__(self, operand: int) -> Compare:
        return self._compare(LESS, operand)


class Version(_NumberOperand):
    """The number of writes since a key was created, for comparisons in a transaction: `Version("job/1") < 3`.

    Compare it with an integer by `==`, `!=`, `<` or `>`. It is 0 if the key does not exist.

    Args:
        key: The key to compare.
        prefix: Treat `key` as a prefix. The comparison must then hold for every key with that prefix.
    """

    __slots__ = ()
    _target = COMPARE_VERSION


class CreateRevision(_NumberOperand):
    """The revision that created a key, for comparisons in a transaction: `CreateRevision("owner") == token`.

    Compare it with an integer by `==`, `!=`, `<` or `>`. It is 0 if the key does not exist.

    Args:
        key: The key to compare.
        prefix: Treat `key` as a prefix. The comparison must then hold for every key with that prefix.
    """

    __slots__ = ()
    _target = COMPARE_CREATE


class ModRevision(_NumberOperand):
    """The revision that last wrote a key, for comparisons in a transaction: `ModRevision(key) == pair.mod_revision`.

    Compare it with an integer by `==`, `!=`, `<` or `>`. It is 0 if the key does not exist.

    Args:
        key: The key to compare.
        prefix: Treat `key` as a prefix. The comparison must then hold for every key with that prefix.
    """

    __slots__ = ()
    _target = COMPARE_MOD


class Lease(_NumberOperand):
    """The id of a key's lease, for comparisons in a transaction: `Lease("worker/7") == lease.id`.

    Compare it with an integer by `==`, `!=`, `<` or `>`. It is 0 if the key has no lease. To make a lease, use
    `kv.lease` instead.

    Args:
        key: The key to compare.
        prefix: Treat `key` as a prefix. The comparison must then hold for every key with that prefix.
    """

    __slots__ = ()
    _target = COMPARE_LEASE


class Operation:
    """One operation of a transaction's branch."""

    __slots__ = ("command",)

    def __init__(self, command: Command) -> None:
        self.command = command

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.command[KEY_FIELD]!r}>"


class Put(Operation):
    """An operation of a transaction that writes a key. Its response is a PutResult.

    Args:
        key: The key.
        value: The value.
        lease: A lease or its id. The key is deleted when that lease expires or is revoked. 0 detaches the key from any
            lease that it had.
        prev_kv: Also return the key as it was before the write.
    """

    __slots__ = ()

    def __init__(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, prev_kv: bool = False) -> None:
        self.command = requests.put(key, value, lease, prev_kv)


class Delete(Operation):
    """An operation of a transaction that deletes a key or a range of keys. Its response is a DeleteResult.

    As in etcd, the same branch cannot also put a key of that range.

    Args:
        key: A single key, or the first key of a range.
        range_end: The end of the range, which is not included. Empty means `key` alone, and a zero byte all keys from
            `key` on.
        prefix: Delete all keys with this prefix, instead of `key` and `range_end`. True treats `key` as the prefix, as
            in a comparison.
        prev_kv: Also return the deleted keys with their values.

    Raises:
        InvalidRequest: Neither or both of `key` and `prefix` are given, or the prefix is empty.
    """

    __slots__ = ()

    def __init__(
        self, key: Bytes | None = None, range_end: Bytes = b"", *, prefix: Bytes | bool = False, prev_kv: bool = False
    ) -> None:
        if prefix is not False or key is None:
            named = None if isinstance(prefix, bool) else prefix
            if prefix is True:
                key, named = None, key
            key, range_end = requests.bounds(key, range_end or None, named)
            requests.check_prefix(named or b"")
        self.command = requests.delete(key, range_end, prev_kv)


class Get(Operation):
    """An operation of a transaction that reads a key. Its response is a RangeResult with one key or none.

    Args:
        key: The key.
    """

    __slots__ = ()

    def __init__(self, key: Bytes) -> None:
        self.command = requests.range_(key)


class Range(Operation):
    """An operation of a transaction that reads a range of keys. Its response is a RangeResult.

    Unlike the client's `range`, the response is cut off after `range_reply_bytes_max`, 4 MiB by default, and then has
    `more` set. The other operations still run: a Delete of the same range also deletes the keys that were not returned.

    Args:
        key: A single key, or the first key of a range.
        range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
        prefix: Select all keys with this prefix, instead of `key` and `range_end`.
        limit: The maximum number of keys to return. 0 means no limit.
        revision: Read the keys as they were at this revision. 0 means the current revision.
        sort_by: Sort by "key", "version", "create" (revision), "mod" (revision) or "value". None sorts by key.
        descending: Reverse the order.
        keys_only: Return the keys with empty values.
        count_only: Return only the number of keys.
        counted: Whether to count the keys beyond `limit`. False is faster for a large range, but the result's `count`
            then says nothing about those keys.

    Raises:
        InvalidRequest: Neither or both of `key` and `prefix` are given, or another argument is invalid.
    """

    __slots__ = ()

    def __init__(
        self,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        limit: int = 0,
        revision: Revision = 0,
        sort_by: SortBy | None = None,
        descending: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        counted: bool = True,
    ) -> None:
        super().__init__(
            requests.range_(
                key,
                range_end,
                prefix=prefix,
                limit=limit,
                revision=revision,
                sort_by=sort_by,
                descending=descending,
                keys_only=keys_only,
                count_only=count_only,
                counted=counted,
            )
        )


class _CommitReminder:
    """Logs a warning when it is discarded with its transaction, unless that was committed."""

    is_due = True

    def __del__(self) -> None:
        if self.is_due:
            warn("a transaction was used as a condition, but never sent: write `if txn.commit():` for its outcome")


@advises_on_names("txn")
class Txn(Generic[Result_co]):
    """A transaction under construction, as `kv.txn()` returns it.

    `if_`, `then` and `else_` add to the transaction and can be called repeatedly; `commit` sends it. A transaction can
    also be an operation of another transaction. Its guards then protect the whole outer one, whichever branch runs.
    Its comparisons see the state before the outermost transaction.

    The object itself is always true; the outcome is the result of `commit`. A warning is logged if a transaction with
    comparisons is used as a condition and then discarded without a commit.
    """

    _is_built = False
    _reminder: _CommitReminder | None = None

    def __init__(self, submit: Callable[[Command, float | None], Result_co], guards: Sequence[Guard] = ()) -> None:
        self._submit = submit
        self._guards = guards  # `submit` adds them; they are needed here for the case that this one is nested
        self._compares: list[Compare] = []
        self._success: list[BranchItem] = []
        self._failure: list[BranchItem] = []

    def __repr__(self) -> str:
        return f"<Txn: {len(self._compares)} comparisons, then {self._success}, else {self._failure}>"

    def __bool__(self) -> bool:
        # `if txn:` may be a test for None, so only a commit that never follows shows a mistake.
        if self._compares and not self._is_built and self._reminder is None:
            self._reminder = _CommitReminder()
        return True

    def __copy__(self) -> "Txn[Result_co]":
        return Txn(self._submit, self._guards).if_(*self._compares).then(*self._success).else_(*self._failure)

    def if_(self, *compares: Compare) -> "Txn[Result_co]":
        """Add comparisons, all of which must hold. A transaction without comparisons runs its `then` branch.

        Args:
            *compares: Comparisons such as `Value(key) == value` or `missing(key)`. Pass several as separate arguments,
                not joined by `and`.

        Returns:
            This transaction, for chaining.
        """
        _check_kind(compares, (Compare,), "if_() takes comparisons such as Value(key) == value")
        self._compares += compares
        return self

    def then(self, *operations: "BranchItem") -> "Txn[Result_co]":
        """Add operations that run if all comparisons hold. They run in order, at one revision.

        Args:
            *operations: Instances of Put, Delete, Get or Range, or nested transactions.

        Returns:
            This transaction, for chaining.
        """
        _check_kind(operations, (Operation, Txn), "then() takes operations such as Put(key, value)")
        self._success += operations
        return self

    def else_(self, *operations: "BranchItem") -> "Txn[Result_co]":
        """Add operations that run if any comparison fails. They run in order, at one revision.

        Args:
            *operations: Instances of Put, Delete, Get or Range, or nested transactions.

        Returns:
            This transaction, for chaining.
        """
        _check_kind(operations, (Operation, Txn), "else_() takes operations such as Put(key, value)")
        self._failure += operations
        return self

    @property
    def command(self) -> Command:
        """The transaction as a command of wire/commands.py."""
        return self._command_at(0, [])

    def _command_at(self, depth: int, inner_guards: list[Guard]) -> Command:
        """Also adds the guards of the nested transactions to `inner_guards`."""
        # Members check this, too. But Python cannot build or encode a much deeper one, or one that contains itself.
        if depth > TXN_DEPTH_MAX:
            raise TooManyOperations(f"transactions can be nested at most {TXN_DEPTH_MAX} deep")
        self._is_built = True
        if self._reminder is not None:
            self._reminder.is_due = False
        success: list[Command] = []
        failure: list[Command] = []
        for branch, commands in ((self._success, success), (self._failure, failure)):
            for operation in branch:
                if isinstance(operation, Txn):
                    inner_guards += operation._guards
                    commands.append(operation._command_at(depth + 1, inner_guards))
                else:
                    commands.append(list(operation.command))
        return builders.txn([compare.items for compare in self._compares], success, failure)

    def commit(self, *, timeout: float | None = None) -> Result_co:
        """Send the transaction, which the cluster applies atomically.

        A failed comparison is not an error: the result is then false. An unguarded transaction that only reads
        is a linearizable read, which needs no log entry and which any member can answer.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            A TxnResult, or with the asyncio client an awaitable of one.

        Raises:
            DuplicateKey: A branch changes the same key twice. As in etcd, a delete without an end is not counted,
                nor one in a nested transaction that follows a put in another nested one.
            TooManyOperations: The transaction exceeds the limit `txn_operations_max`, 128 by default.
            LeaseNotFound: The lease of a Put does not exist.
            FencingTokenStale: The transaction or a nested one is guarded, and a guard no longer holds.
            AnswerDropped: One of the branches has run, but its answer was lost. Read the keys to learn which.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        guards: list[Guard] = []
        command = self._command_at(0, guards)
        return self._submit(requests.guarded(guards, command) if guards else command, timeout)


BranchItem: TypeAlias = Operation | Txn[Any]


def nested(
    compares: Sequence[Compare], operations: Sequence[Operation], otherwise: Sequence[Operation] = ()
) -> Operation:
    """A nested transaction, for recipes that build many of them. It skips the builder's checks of the arguments."""
    success = [each.command for each in operations]
    return Operation(builders.txn([each.items for each in compares], success, [each.command for each in otherwise]))


def _check_kind(arguments: tuple[Any, ...], kinds: tuple[type, ...], wanted: str) -> None:
    for argument in arguments:
        if not isinstance(argument, kinds):
            raise TypeError(f"{wanted}, several as several arguments; not {argument!r}")


def exists(key: Bytes) -> Compare:
    """Make a comparison that holds if a key exists.

    Args:
        key: The key.

    Returns:
        The comparison, for `if_` of a transaction.
    """
    return Version(key) > 0


def missing(key: Bytes) -> Compare:
    """Make a comparison that holds if a key does not exist.

    Args:
        key: The key.

    Returns:
        The comparison, for `if_` of a transaction.
    """
    return Version(key) == 0
