"""Rendezvous: a store in which the ranks of a training job find each other, with the semantics of PyTorch's TCPStore.

A rendezvous is a pair (run id, round). Its keys are under `rdzv/RUN/ROUND/`, on one lease that all participants keep
alive together. So a round never sees the keys of an earlier one, its keys are deleted when all participants are gone,
and no rank's host is special. A wait is one request that the cluster answers, without polling.

Below the prefix: `k/KEY` are values, `q/KEY/NUMBER` the items of queues, `e/KEY` the bounds of a queue (it exists
while the queue is not empty, because only then does a queue count as an existing key), `b/KEY` barriers, and `life`
marks the round's incarnation (round.py), and `ranks` names the participants, if they have ranks. `w/KEY` is
the lock that decides which blocked client of a proxy gets the next item of a queue.

`blocking/rendezvous.py` forwards to this file.
"""

import json
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Awaitable, Callable, Final, Iterator, Sequence, TypeVar

from raftkv.client.process.pickling import Remade
from raftkv.client.recipes.base.adapter import ClientOperations, GuardedOperations
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary, pause
from raftkv.client.recipes.base.paging import ranges_of
from raftkv.client.recipes.base.waiting import Deadline, check_seconds, repeat_wait
from raftkv.client.recipes.rendezvous.round import RANKS, RANKS_BYTES_MAX, Round, RoundIncarnation
from raftkv.client.results import TxnResult, WaitResult
from raftkv.client.sansio.requests import Bytes, as_bytes, check_number, wait_values
from raftkv.client.sansio.txn import Compare, Delete, Get, Operation, Put, Range, Value, missing
from raftkv.common.units import Revision
from raftkv.errors import (
    DeadlineExceeded,
    FencingTokenStale,
    InvalidRequest,
    LeaseNotFound,
    LockLost,
    QueueEmpty,
    RaftKVError,
    Unsupported,
)

if TYPE_CHECKING:
    from raftkv.client.recipes.lock import AsyncLock

TTL_S: Final = 30.0
TIMEOUT_S: Final = 300.0
OPERATIONS_PER_TXN: Final = 64
KEYS_PER_WAIT: Final = 1_000
MANY_KEYS: Final = 16  # from here on it pays to treat a list of keys as a whole
KEYS_PER_READ: Final = 32  # of the first wait: the answer contains the values, which may be large
SMALL_READ_BYTES: Final = 64 * 1024
TXN_BYTES: Final = 1024 * 1024  # of keys and values; raftkv and etcd accept requests of 1.5 MiB
FOR_EVER_S: Final = 1e6
NAMES_MAX: Final = 10  # in a message
MISSING_S: Final = 2.0  # for finding out which keys are missing, after the caller's timeout

T = TypeVar("T")
Repeater = Callable[[Callable[[], Awaitable[Any]], bool], Awaitable[Any]]
"""Makes a request, and may repeat it. The flag says whether that is safe although the request may have happened."""


@contextmanager
def _after_a_write() -> Iterator[None]:
    """Marks errors after a completed write as `may_have_happened`. Otherwise the caller would repeat that write."""
    try:
        yield
    except RaftKVError as error:
        error.may_have_happened = True
        raise


class AsyncStore(Remade):
    """The store of a rendezvous; made by `kv.rendezvous(run_id, round_)`.

    Its methods have the names and semantics of TCPStore's.
    Writes raise LockLost when the round that this object takes part in has ended.
    """

    def __init__(self, round_: Round, prefix: bytes = b"", timeout: float = TIMEOUT_S) -> None:
        check_number(timeout)
        self._round = round_
        self._kv = round_.kv
        self._lease_id = round_.lease_id
        self._prefix = prefix
        self._timeout = timeout
        self._repeater: Repeater | None = None
        self._write_timeout: float | None = None  # the client's

    @classmethod
    def _open(cls, kv: ClientOperations, run_id: str, round_: int, ttl: float, timeout: float) -> "AsyncStore":
        return cls(Round(kv, run_id, round_, ttl), timeout=timeout)

    @property
    def timeout(self) -> float:
        """The default timeout of calls that wait for other ranks, such as `get`, `wait` and `barrier`, in seconds."""
        return self._timeout

    @property
    def token(self) -> Revision | None:
        """The fencing token of the round's current incarnation; None before the first write.

        A round that ended and started again has a new one.
        """
        current = self._round.entered
        return None if current is None else current.token

    def set_timeout(self, timeout: float) -> None:
        """Set the default timeout in seconds. Clones and prefixed stores have their own."""
        check_seconds(timeout, "timeout")
        self._timeout = timeout

    async def set(self, key: Bytes, value: Bytes) -> None:
        """Write a value. This wakes the ranks that wait for the key."""
        await self._write(lambda kv: kv.put(self._key(key), value, lease=self._lease_id, timeout=self._write_timeout))

    async def get(self, key: Bytes, timeout: float | None = None) -> bytes:
        """Wait until the key exists and return its value. `timeout` is in seconds. Raises DeadlineExceeded."""
        return (await self.multi_get([key], timeout))[0]

    async def add(self, key: Bytes, amount: int) -> int:
        """Add to a number, initially 0, which `get` returns as decimal text.

        Returns the new number. Raises NotANumber.
        """
        return await self._write(
            lambda kv: kv.increment(self._key(key), amount, lease=self._lease_id, timeout=self._write_timeout)
        )

    async def append(self, key: Bytes, value: Bytes) -> None:
        """Append to a value, initially empty."""
        await self._write(
            lambda kv: kv.append(self._key(key), value, lease=self._lease_id, timeout=self._write_timeout)
        )

    async def compare_set(self, key: Bytes, expected: Bytes, desired: Bytes) -> bytes:
        """Write `desired` if the value is `expected`, or if the key is missing and `expected` is empty.

        Returns the value after that.
        If the key is missing and `expected` is not empty, it writes nothing and returns `expected`, as TCPStore does.
        """
        name, wanted, new = self._key(key), as_bytes(expected), as_bytes(desired)
        put = Put(name, new, lease=self._lease_id)
        otherwise = self._kv.txn().if_(missing(name)).then(*([] if wanted else [put])).else_(Get(name))
        done = await self._write(
            lambda kv: (
                kv.txn().if_(Value(name) == wanted).then(put).else_(otherwise).commit(timeout=self._write_timeout)
            )
        )
        if done.succeeded:
            return new
        inner = done.responses[0]
        assert isinstance(inner, TxnResult), "the branch is a transaction"
        if inner.succeeded:
            return wanted if wanted else new
        return ranges_of(inner)[0].kvs[0].value

    async def check(self, keys: Sequence[Bytes]) -> bool:
        """Whether all keys exist; True for an empty list. A queue that is not empty counts as an existing key."""
        return not await self._ask(lambda: self._missing(keys, 1))

    async def wait(self, keys: Sequence[Bytes], timeout: float | None = None) -> None:
        """Wait until all keys exist, for `timeout` seconds at most.

        A queue that is not empty counts as an existing key. Raises DeadlineExceeded.
        """
        deadline = self._deadline(timeout)
        start, size = 0, KEYS_PER_READ
        while start < len(keys):
            missing, came_bytes = list(keys[start : start + size]), 0
            try:
                while missing:
                    missing, found_bytes = await self._still_missing(missing, deadline)
                    came_bytes += found_bytes
                    if missing:  # ranks arrive in some order: once the last of these exists, most do
                        await self._still_missing(missing[-1:], deadline)
            except DeadlineExceeded:
                raise await self._timeout_error(keys, start) from None
            start += size
            if came_bytes < SMALL_READ_BYTES:
                size = min(4 * size, KEYS_PER_WAIT // 2)

    async def _still_missing(self, keys: list[Bytes], deadline: Deadline) -> tuple[list[Bytes], int]:
        """Wait until any of the keys exists.

        Returns those that do not exist then, and the size of the values found in bytes.
        Raises DeadlineExceeded.
        """
        either = [name for key in keys for name in (self._key(key), self._bounds_key(key))]
        found = await self._wait(either, deadline, any=True)
        if found is None:
            raise DeadlineExceeded  # `wait` names the keys
        exist = [kv is not None for kv in found.kvs]
        missing = [key for place, key in enumerate(keys) if not (exist[2 * place] or exist[2 * place + 1])]
        return missing, sum(len(kv.value) for kv in found.kvs if kv is not None)

    async def multi_get(self, keys: Sequence[Bytes], timeout: float | None = None) -> list[bytes]:
        """Wait until all keys exist and return their values. `timeout` is in seconds. Raises DeadlineExceeded."""
        deadline = self._deadline(timeout)
        names = [key if type(key) is bytes else as_bytes(key) for key in keys]  # without a call for each
        values: list[bytes] = []
        for start in range(0, len(names), KEYS_PER_WAIT):
            part = names[start : start + KEYS_PER_WAIT]
            found = await self._repeat(partial(self._values, part), deadline)
            if found is None:
                raise await self._timeout_error(names, start)
            values += found
        assert len(values) == len(names), "all of them exist"
        return values

    async def _values(self, names: list[bytes], timeout_s: float) -> list[bytes]:
        """One wait until all exist."""
        prefix, joined = self._key(""), b"\0".join(names)
        if len(names) >= MANY_KEYS and joined.count(0) < len(names):
            with suppress(Unsupported):  # by older members, and by etcd
                values: list[bytes] = (await self._kv._wait(wait_values(prefix, joined), timeout_s))[2]
                return values
        # On etcd each key that comes makes the client read all keys of its wait again, so the waits are short.
        deadline, values = Deadline(timeout_s), []
        for start in range(0, len(names), MANY_KEYS):
            part = [prefix + name for name in names[start : start + MANY_KEYS]]
            if start and deadline.has_passed:
                raise DeadlineExceeded
            found = await self._kv.wait_for(part, timeout=deadline.remaining_s if start else timeout_s)
            values += [kv.value for kv in found.kvs if kv]
        return values

    async def multi_set(self, keys: Sequence[Bytes], values: Sequence[Bytes]) -> None:
        """Write several values: up to 64 and 1 MiB in one transaction, more in several. Raises InvalidRequest."""
        if len(keys) != len(values):
            raise InvalidRequest(f"{len(keys)} keys and {len(values)} values")
        pairs = {self._key(key): as_bytes(value) for key, value in zip(keys, values, strict=True)}
        batches: list[list[Put]] = []
        size = 0
        for name, value in pairs.items():
            size += len(name) + len(value)
            if not batches or len(batches[-1]) == OPERATIONS_PER_TXN or size > TXN_BYTES:
                batches.append([])
                size = len(name) + len(value)
            batches[-1].append(Put(name, value, lease=self._lease_id))
        for number, puts in enumerate(batches):
            with _after_a_write() if number else nullcontext():
                await self._commit([], *puts)

    async def delete_key(self, key: Bytes) -> bool:
        """Delete a key. Returns whether it existed."""
        return bool(await self._write(lambda kv: kv.delete(self._key(key), timeout=self._write_timeout)))

    async def num_keys(self) -> int:
        """The number of keys of the whole round, also through a prefixed store. Queues are not counted."""
        return (await self._ask(lambda: self._kv.range(prefix=self._round.prefix + b"k/", count_only=True))).count

    async def list_keys(self) -> list[bytes]:
        """The keys with this store's prefix, which is cut off. Queues are not listed."""
        start = self._round.prefix + b"k/" + self._prefix
        found = await self._ask(lambda: self._kv.range(prefix=start, keys_only=True))
        return [kv.key[len(start) :] for kv in found.kvs]

    async def queue_push(self, key: Bytes, value: Bytes) -> None:
        """Append to a first-in, first-out queue. This wakes the ranks that wait for an item."""
        while True:
            head, tail, unchanged = await self._bounds(key)
            item = Put(self._item(key, tail), value, lease=self._lease_id)
            if (await self._commit([unchanged], self._new_bounds(key, head, tail + 1), item)).succeeded:
                return

    async def queue_pop(self, key: Bytes, block: bool = True, timeout: float | None = None) -> bytes:
        """Remove and return the first item of a queue; wait for one for `timeout` seconds at most.

        Raises DeadlineExceeded. Without `block` it does not wait, and raises QueueEmpty.
        """
        deadline = self._deadline(timeout)
        while True:
            head, tail, unchanged = await self._bounds(key)
            if head == tail:
                if not block:
                    raise QueueEmpty(f"queue {as_bytes(key)!r} is empty")
                if await self._wait([self._bounds_key(key)], deadline) is None:
                    raise DeadlineExceeded(f"timeout: timed out waiting for an item in queue {as_bytes(key)!r}")
                continue
            item = self._item(key, head)
            taken = await self._commit([unchanged], Get(item), Delete(item), self._new_bounds(key, head + 1, tail))
            if taken.succeeded:
                return ranges_of(taken)[0].kvs[0].value

    async def queue_len(self, key: Bytes) -> int:
        """The number of items in a queue."""
        head, tail, _ = await self._bounds(key)
        return tail - head

    async def barrier(self, key: Bytes, world_size: int, timeout: float | None = None) -> None:
        """Wait until `world_size` ranks have called this, for `timeout` seconds at most.

        A key serves for one barrier: later calls with it return at once. Raises DeadlineExceeded.
        """
        deadline = self._deadline(timeout)
        arrived = await self._arrive(key, world_size)
        if arrived < world_size and not await self._wait_until_open(key, deadline):
            raise DeadlineExceeded(
                f"timeout: timed out at barrier {as_bytes(key)!r}: this rank was number {arrived} of {world_size} to "
                "arrive, and the others did not arrive in time"
            )

    async def _arrive(self, key: Bytes, world_size: int) -> int:
        """Count this rank at a barrier, which the last one opens. Returns the rank's number."""
        name, lease, timeout = self._barrier_key(key), self._lease_id, self._write_timeout
        arrived = await self._write(lambda kv: kv.increment(name + b"/n", lease=lease, timeout=timeout))
        if arrived >= world_size:
            with _after_a_write():
                await self._write(lambda kv: kv.put(name + b"/open", "", lease=lease, timeout=timeout))
        return arrived

    async def _wait_until_open(self, key: Bytes, deadline: Deadline) -> bool:
        """Whether a barrier has opened before the deadline."""
        return await self._wait([self._barrier_key(key) + b"/open"], deadline) is not None

    def prefixed(self, prefix: Bytes) -> "AsyncStore":
        """The same store with `prefix/` in front of all keys. Prefixes can be nested, as those of PrefixStore."""
        return AsyncStore(self._round, self._prefix + as_bytes(prefix) + b"/", self._timeout)

    def clone(self) -> "AsyncStore":
        """Another object for the same store, with its own timeout."""
        return AsyncStore(self._round, self._prefix, self._timeout)

    async def close(self) -> None:
        """Stop keeping the round alive. It ends `ttl` seconds after its last participant has stopped."""
        await self._round.leave()

    async def __aenter__(self) -> "AsyncStore":
        await self._round.incarnation()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self.close()

    async def _note_ranks(self, names: Sequence[str]) -> None:
        """Write down who takes part, by rank, for `raftkv rendezvous`."""
        text = json.dumps(names)
        if len(text) <= RANKS_BYTES_MAX:
            await self._write(lambda kv: kv.put(self._round.prefix + RANKS, text, lease=self._lease_id))

    # For the TCPStore proxy, whose clients wait and read in separate requests.

    def _patient(self, repeater: Repeater) -> "AsyncStore":
        """The same store without timeouts. `repeater` makes each single request, so no step of a call is done twice.

        A write is one call of the client however long it takes: only then does its session apply it exactly once.
        """
        store = AsyncStore(self._round, self._prefix, FOR_EVER_S)
        store._repeater, store._write_timeout = repeater, FOR_EVER_S
        return store

    async def _read(self, keys: Sequence[Bytes]) -> list[bytes]:
        """The values at this moment; empty for keys that do not exist. Raises DeadlineExceeded."""
        await self._ask(self._round.incarnation)
        always_exists = self._round.prefix + b"life"  # so that the wait is answered at once
        deadline = self._deadline(None)
        values: list[bytes] = []
        for start in range(0, len(keys), KEYS_PER_WAIT):
            names = [self._key(key) for key in keys[start : start + KEYS_PER_WAIT]]
            found = await self._ask(partial(self._wait, [*names, always_exists], deadline, any=True))
            if found is None:
                raise await self._timeout_error(keys)
            values += [b"" if kv is None else kv.value for kv in found.kvs[:-1]]
        return values

    async def _wait_for_value_or_item(self, key: Bytes, timeout: float) -> bool:
        """As `wait` for one key. Returns whether it is a queue. Raises DeadlineExceeded."""
        found = await self._wait([self._key(key), self._bounds_key(key)], self._deadline(timeout), any=True)
        if found is None:
            raise await self._timeout_error([key])
        return found.kvs[0] is None

    def _turn(self, key: Bytes) -> "AsyncLock":
        """The lock for one client at a time to wait for an item of a queue and then take it."""
        from raftkv.client.recipes.lock import AsyncLock

        return AsyncLock(self._kv, self._round.prefix + b"w/" + self._prefix + as_bytes(key))

    def _key(self, key: Bytes) -> bytes:
        return self._round.prefix + b"k/" + self._prefix + as_bytes(key)

    def _bounds_key(self, key: Bytes) -> bytes:
        return self._round.prefix + b"e/" + self._prefix + as_bytes(key)

    def _barrier_key(self, key: Bytes) -> bytes:
        return self._round.prefix + b"b/" + self._prefix + as_bytes(key)

    def _item(self, key: Bytes, number: int) -> bytes:
        return self._round.prefix + b"q/" + self._prefix + as_bytes(key) + b"/%020d" % number

    def _deadline(self, timeout: float | None) -> Deadline:
        return Deadline(self._timeout if timeout is None else timeout)

    async def _ask(self, request: Callable[[], Awaitable[T]], *, is_repeatable: bool = True) -> T:
        """Make a request: once, unless this store is patient."""
        result: T = await (request() if self._repeater is None else self._repeater(request, is_repeatable))
        return result

    async def _write(self, write: Callable[[GuardedOperations], Awaitable[T]]) -> T:
        """Write in the incarnation of the round that this client is in. Raises LockLost when it has ended."""
        current = await self._ask(self._round.incarnation)
        try:
            return await self._ask(lambda: write(current.kv), is_repeatable=False)
        except (LeaseNotFound, FencingTokenStale) as error:
            raise await self._round.ended(may_have_happened=error.may_have_happened) from error

    async def _commit(self, conditions: Sequence[Compare], *operations: Operation) -> TxnResult:
        """As `_write`, for a transaction."""
        return await self._write(
            lambda kv: kv.txn().if_(*conditions).then(*operations).commit(timeout=self._write_timeout)
        )

    async def _wait(self, names: Sequence[bytes], deadline: Deadline, *, any: bool = False) -> WaitResult | None:
        """Wait until they exist, as `_repeat` does."""
        return await self._repeat(lambda timeout_s: self._kv.wait_for(names, any=any, timeout=timeout_s), deadline)

    async def _repeat(self, wait: Callable[[float], Awaitable[T]], deadline: Deadline) -> T | None:
        """Repeat a wait until it is answered; None when the deadline passed.

        Raises LockLost when the incarnation that this client is in ends.
        """
        lost = None
        while True:
            current = None
            if self._round.entered is not None and (current := await self._resumed(deadline)) is None:
                return None
            lease = None if current is None else current.lease
            if lost is not None and lease in (lost, None):  # None: the store was closed meanwhile
                raise await self._round.ended()
            try:
                found = await repeat_wait(wait, deadline, lease)
                if lease is not None and found is not None:
                    lease.check()  # the answer may come from the next incarnation
                return found
            except LockLost:
                lost = lease  # this client could not renew it, but the incarnation may have outlived the outage

    async def _resumed(self, deadline: Deadline) -> RoundIncarnation | None:
        """The incarnation that this client is in; None if the cluster is away until the deadline. Raises LockLost."""
        while True:
            try:
                return await self._ask(self._round.incarnation)
            except RaftKVError as error:
                if not is_temporary(error):
                    raise
            await pause(self._kv, min(PAUSE_S, deadline.remaining_s))
            if deadline.has_passed:
                return None

    async def _bounds(self, key: Bytes) -> tuple[int, int, Compare]:
        """The numbers of a queue's first item and of its next one, and the condition that they are unchanged."""
        name = self._bounds_key(key)
        kv = await self._ask(lambda: self._kv.get_kv(name))
        if kv is None:
            return 0, 0, missing(name)
        head, tail = map(int, kv.value.split())
        return head, tail, Value(name) == kv.value

    def _new_bounds(self, key: Bytes, head: int, tail: int) -> Operation:
        name = self._bounds_key(key)
        return Delete(name) if head == tail else Put(name, b"%d %d" % (head, tail), lease=self._lease_id)

    async def _missing(self, keys: Sequence[Bytes], enough: int, deadline: Deadline | None = None) -> list[Bytes]:
        """The keys that have neither a value nor a queue with items. It reads 64 keys with each request.

        It stops when it has found `enough`. Raises DeadlineExceeded.
        """
        absent: list[Bytes] = []
        for start in range(0, len(keys), OPERATIONS_PER_TXN):
            part = keys[start : start + OPERATIONS_PER_TXN]
            reads = [Range(name, count_only=True) for key in part for name in (self._key(key), self._bounds_key(key))]
            if deadline is not None and deadline.has_passed:
                raise DeadlineExceeded
            done = await self._kv.txn().then(*reads).commit(timeout=None if deadline is None else deadline.remaining_s)
            counts = [found.count for found in ranges_of(done)]
            absent += [key for place, key in enumerate(part) if not (counts[2 * place] or counts[2 * place + 1])]
            if len(absent) >= enough:
                break
        return absent

    async def _timeout_error(self, keys: Sequence[Bytes], start: int = 0) -> DeadlineExceeded:
        """The error of a wait for these keys, which names those that are missing. Those before `start` have come."""
        text = "timeout: timed out waiting for"  # programs look for TCPStore's word, and for that of earlier versions
        if len(keys) == 1:
            return DeadlineExceeded(f"{text} {as_bytes(keys[0])!r}")
        try:
            absent = await self._missing(keys[start:], NAMES_MAX + 1, Deadline(MISSING_S))
        except RaftKVError as error:
            return DeadlineExceeded(f"{text} {len(keys)} keys; which are missing could not be read: {error.code}")
        if not absent:
            return DeadlineExceeded(f"{text} {len(keys)} keys, the last of which came too late")
        names = ", ".join(repr(as_bytes(key)) for key in absent[:NAMES_MAX])
        return DeadlineExceeded(f"{text} {names}{' and more' if len(absent) > NAMES_MAX else ''} (of {len(keys)} keys)")
