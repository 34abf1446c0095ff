"""The verbs of the asyncio client (its methods such as `put`, `get` and `watch`), and its guarded writes.

Each verb builds a command (requests.py), sends it through an engine (engine.py), and turns the answer into a result
(results.py). Modules that most programs do not need are imported inside their verb, because every import at the top
delays the start of the command line.

docs/client.md is the page for users. `blocking/verbs.py` is generated from this file.
"""

from types import EllipsisType
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Literal,
    Mapping,
    Sequence,
    TypeVar,
    cast,
    overload,
)

from raftkv.client.options import Options
from raftkv.client.process import fork
from raftkv.client.process.clock import monotonic
from raftkv.client.results import (
    DEV_MODE,
    ComparedValue,
    DeleteResult,
    GrantedLease,
    KeyValue,
    LeaseInfo,
    Member,
    PutResult,
    RangeResult,
    TxnResult,
    WaitResult,
    delete_result,
    granted_lease,
    key_value_or_none,
    lease_info,
    member,
    put_result,
    range_result,
    renewed_ttl,
    txn_result,
    wait_result,
)
from raftkv.client.sansio import auth_requests, own_entries, requests, tracing
from raftkv.client.sansio.auth_requests import AuthStatus, Permission, PermissionKind, Quota
from raftkv.client.sansio.requests import (
    DEFRAGMENT_TIMEOUT_S,
    PAGE_KEYS,
    Bytes,
    LeaseId,
    Pager,
    SortBy,
    Until,
    as_bytes,
    as_lease_id,
)
from raftkv.client.sansio.retry import CONTROL, LEADER_READ, READ, STALE_READ, WRITE, WRITE_WITHOUT_SESSION
from raftkv.common.units import Revision
from raftkv.errors import DeadlineExceeded, FencingTokenStale, InvalidRequest, RaftKVError, Unsupported
from raftkv.wire import builders, causes
from raftkv.wire.commands import (
    DELETE_RANGE,
    GUARDED,
    LIMITS,
    LIMITS_SET,
    PREV_KV,
    PUT,
    RANGE,
    READ_TXN,
    TXN,
    Answer,
    Command,
    as_read,
)
from raftkv.wire.layouts import GetAnswer, Header, LeasesAnswer, NumberAnswer, TakeCommand, TxnAnswer, TxnCommand, view
from raftkv.wire.protocol import DEFRAGMENT, KEEP_ALIVE, MEMBERS, PING, STATUS, WITH_USAGE

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch
    from raftkv.client.engine import AsyncEngine, AsyncSubmit
    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.lanes import AsyncLane, AsyncLanes
    from raftkv.client.sansio.key_writes import AsyncSubmitCommand, Conditions, KeyWrite
    from raftkv.client.sansio.lease_schedule import Renewal
    from raftkv.client.sansio.txn import Txn

Default = TypeVar("Default")


class AsyncWrites:
    """The verbs that change keys. A client and its guarded writes both have them."""

    _options: Options
    _submit: "AsyncSubmit"
    """Sends a command, given its kind (see retry.py) and a timeout in seconds. None uses the client's timeout."""
    _write_kind: int
    _guards: tuple[tuple[bytes, Revision], ...] = ()
    _void_reasons: tuple[list[str], ...] = ()
    """For each guard that the client itself can invalidate, a list that gets the reason (recipes/base/claims.py)."""

    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        lease: LeaseId = 0,
        ttl: float | None = None,
        prev_kv: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Set a key to a value, and create the key if it does not exist.

        When the call returns, a majority of the members has the write on disk. If the connection or the leader fails,
        the client retries until the deadline, and the write is applied at most once. After an error,
        `may_have_happened` tells whether the write can have been applied.

        Args:
            key: The key. Text is sent as UTF-8.
            value: The value, by default at most 1 MiB. Text is sent as UTF-8.
            lease: A lease or its id. The key is deleted when that lease expires or is revoked. 0 detaches the key from
                any lease that it had.
            ttl: Seconds after which the key is deleted, also if this program has exited. It excludes `lease`. Each put
                replaces the key's expiry, and None removes it. The key uses one of the cluster's leases.
            prev_kv: Also return the key as it was before the write.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The revision of the write, and the previous key if `prev_kv` is set.

        Raises:
            InvalidRequest: The key is empty, or the key or the value is too large. Or `ttl` is not above 0, or is
                given with `lease`.
            TooManyLeases: `ttl` is given, and half of `leases_max`, or of the user's share or quota, is in use.
            LeaseNotFound: The lease does not exist, or has expired.
            NoSpace: A disk is full, or a quota is reached.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> await kv.put("job/1", "queued")
            PutResult(...)
            >>> result = await kv.put("job/1", "running", prev_kv=True)
            >>> result.prev_kv.value
            b'queued'
        """
        if ttl is not None:
            written = await self._put_key(key, value, ttl=ttl, lease=lease, prev_kv=prev_kv, timeout=timeout)
            return PutResult(written.revision, written.prev_kv)
        command = [
            PUT,
            0,
            key if type(key) is bytes else as_bytes(key),
            value if type(value) is bytes else as_bytes(value),
            lease if type(lease) is int else as_lease_id(lease or 0),
            PREV_KV if prev_kv else 0,
        ]
        answer = await self._submit(command, self._write_kind, timeout)
        return put_result(answer)

    async def delete(self, key: Bytes, *, timeout: float | None = None) -> int:
        """Delete a key.

        Args:
            key: The key.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of deleted keys, which is 1, or 0 if the key did not exist.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("job/1", "done")
            >>> await kv.delete("job/1")
            1
            >>> await kv.delete("job/1")
            0
        """
        return delete_result(await self._write(requests.delete(key), timeout)).deleted

    async def delete_prefix(self, prefix: Bytes, *, batch_keys: int = 0, timeout: float | None = None) -> int:
        """Delete all keys with a prefix, atomically unless `batch_keys` is set.

        The writes of all clients wait for an atomic delete, which takes seconds for a million keys.

        Under the `guard()` of a lock, semaphore or election whose key is among those to delete, the keys of holders
        and waiters stay. That is also so in a command that `raftkv lock`, `semaphore` or `elect` runs.

        Args:
            prefix: The prefix, which must not be empty.
            batch_keys: Delete at most this many keys at a time, as `delete_range` describes. 0 deletes all keys at one
                revision.
            timeout: The deadline in seconds of the call, or of each batch. None uses the client's timeout.

        Returns:
            The number of deleted keys.

        Raises:
            InvalidRequest: The prefix is empty, or `batch_keys` is negative.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        requests.check_prefix(prefix)
        key, range_end = requests.bounds(None, None, prefix)
        return (await self.delete_range(key, range_end, batch_keys=batch_keys, timeout=timeout)).deleted

    async def delete_range(
        self,
        key: Bytes,
        range_end: Bytes,
        *,
        prev_kv: bool = False,
        batch_keys: int = 0,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Delete the keys from `key` up to `range_end`, atomically unless `batch_keys` is set.

        The writes of all clients wait for an atomic delete, which takes seconds for a million keys.

        Under the `guard()` of a lock, semaphore or election whose key is among those to delete, the keys of holders
        and waiters stay. That is also so in a command that `raftkv lock`, `semaphore` or `elect` runs.

        Args:
            key: The first key of the range.
            range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
            prev_kv: Also return the deleted keys with their values.
            batch_keys: Delete at most this many keys at a time. Each batch has its own revision, and other clients are
                served in between. After an error, the earlier batches stay deleted. 0 deletes all keys at one
                revision.
            timeout: The deadline in seconds of the call, or of each batch. None uses the client's timeout.

        Returns:
            The revision of the last batch, the number of deleted keys, and those keys if `prev_kv` is set.

        Raises:
            InvalidRequest: `batch_keys` is negative.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        if batch_keys < 0:
            raise InvalidRequest("batch_keys must not be negative")
        start, end = as_bytes(key), as_bytes(range_end)
        deleted, prev_kvs, more = 0, list[KeyValue](), bool(batch_keys and end)
        kept = await self._entries_to_keep(start, end, timeout)
        while True:
            batch_end = end
            if more:
                # A delete has no limit of its own, so read the keys first to find where this batch ends.
                command = requests.range_(start, end, limit=batch_keys, keys_only=True, counted=False)
                page = range_result(await self._read(command, False, timeout))
                more = page.more
                batch_end = page.kvs[-1].key + b"\0" if more else end
            if kept:
                answer = await self._write(own_entries.delete_around(start, batch_end, kept, prev_kv), timeout)
            else:
                answer = await self._write(requests.delete(start, batch_end, prev_kv), timeout)
            for result in map(delete_result, view(TxnAnswer, answer).responses if kept else [answer]):
                deleted += result.deleted
                prev_kvs += result.prev_kvs
            if not more:
                return DeleteResult(view(Header, answer).revision, deleted, prev_kvs)
            start = batch_end

    async def _entries_to_keep(self, start: bytes, end: bytes, timeout: float | None) -> set[bytes]:
        """The keys that a delete of this range has to leave out (own_entries.py). Usually there are none."""
        own = own_entries.in_range(self._guards, start, end)
        kept: list[KeyValue] = []
        pager = Pager(requests.range_(start, end, keys_only=True, counted=False), PAGE_KEYS)
        while own and pager.command is not None:
            page = pager.feed(await self._read(pager.command, False, timeout))
            kept = own_entries.oldest([*kept, *(kv for kv in page if own_entries.is_kept(kv, own))])
        return {*own, *(kv.key for kv in kept)}

    async def take(
        self, prefix: Bytes, limit: int = 1, *, move_to: Bytes | None = None, timeout: float | None = None
    ) -> list[KeyValue]:
        """Delete or move the first keys with a prefix, and return them. No other client gets the same keys.

        A call returns fewer than `limit` keys if their values are large, so only an empty list means that no key is
        left. A client's takes of one prefix run one after the other.

        After an error without `may_have_happened`, nothing was taken. After any other error, or if the program fails,
        keys can have been taken but not returned: use `move_to` for keys that must not get lost.

        One call takes at most 256 KiB, unless the first key is larger, and on etcd at most 32 keys. It is a read and a
        write, so take more keys with each call rather than making many calls at a time. A client has up to four further
        connections and sessions for its takes.

        Args:
            prefix: The prefix, which must not be empty. Keys are taken in ascending order.
            limit: The maximum number of keys, from 1 to 1,000.
            move_to: Give the keys this prefix instead of `prefix`. A moved key has no lease, and replaces any key of
                the same name. None deletes the keys.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The keys as they were before the deletion, or as they are after the move.

        Raises:
            InvalidRequest: The prefix is empty, `limit` is out of range, or one of the two prefixes begins with the
                other.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("inbox/1", "resize cat.png")
            >>> taken = await kv.take("inbox/", 10, move_to="doing/")
            >>> [(pair.key, pair.text) for pair in taken]
            [(b'doing/1', 'resize cat.png')]
            >>> await kv.take("inbox/")
            []
        """
        command = requests.take(self._guards, prefix, limit, move_to)
        own_entries.check_range(self._guards, *requests.bounds(None, None, prefix), "take")
        return await self._take(command, timeout, reads_first=True)

    async def _take(self, command: Command, timeout: float | None, *, reads_first: bool) -> list[KeyValue]:
        from raftkv.client.take import AsyncTake

        requests.check_number(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        lane = self._lane(TakeCommand(*command).prefix)
        take = AsyncTake(self._submit, lane, command, self._write_kind, timeout_s, ends_at)
        return await lane.run(lambda: take.run(reads_first=reads_first), timeout_s)

    def _lane(self, prefix: bytes) -> "AsyncLane":
        """The lane for the takes of this prefix. Raises ClientClosed."""
        raise NotImplementedError

    # Conditional writes.

    def txn(self) -> "Txn[Coroutine[Any, Any, TxnResult]]":
        """Begin a transaction: comparisons, operations for when all of them hold, and operations for when they do not.

        The cluster evaluates the comparisons and runs one of the two branches atomically, at one revision.

        Returns:
            An empty transaction. Fill it with `if_`, `then` and `else_`. Nothing is sent until `commit`.

        Examples:
            >>> from raftkv import Get, Put, missing
            >>> claim = kv.txn().if_(missing("owner")).then(Put("owner", "worker-7")).else_(Get("owner"))
            >>> first = await claim.commit()
            >>> first.succeeded
            True
            >>> second = await claim.commit()
            >>> second.succeeded, second.responses[0].kvs[0].text
            (False, 'worker-7')
        """
        from raftkv.client.sansio.txn import Txn

        return Txn(self._commit, self._guards)

    async def compare_and_set(
        self,
        key: Bytes,
        expected: Bytes | None,
        value: Bytes,
        *,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Write a key only if it has the expected value, in one atomic step.

        Like a `put` without a lease, the write detaches the key from its lease.

        Args:
            key: The key.
            expected: The value that the key must have. None means that the key must not exist.
            value: The new value.
            ttl: Seconds after which the written key is deleted, as for `put`. A refused write changes no expiry.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            Whether the key was written.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> await kv.compare_and_set("job/1", None, "queued")
            True
            >>> await kv.compare_and_set("job/1", "queued", "running")
            True
            >>> await kv.compare_and_set("job/1", "queued", "running")
            False
        """
        if ttl is not None:
            conditions = [requests.has_value(key, expected)]
            return (await self._put_key(key, value, conditions, ttl=ttl, timeout=timeout)).succeeded
        return view(TxnAnswer, await self._write(requests.compare_and_set(key, expected, value), timeout)).succeeded

    async def put_if_absent(
        self, key: Bytes, value: Bytes, *, ttl: float | None = None, timeout: float | None = None
    ) -> bool:
        """Create a key only if it does not exist, in one atomic step.

        Args:
            key: The key.
            value: The value.
            ttl: Seconds after which the written key is deleted, as for `put`. A refused write changes no expiry.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            Whether the key was written.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        if ttl is None:
            return await self.compare_and_set(key, None, value, timeout=timeout)
        # A subclass may override `compare_and_set` without the argument `ttl`.
        return await AsyncWrites.compare_and_set(self, key, None, value, ttl=ttl, timeout=timeout)

    async def _put_key(
        self,
        key: Bytes,
        value: Bytes,
        conditions: "Conditions" = (),
        *,
        ttl: float | None,
        lease: LeaseId = 0,
        prev_kv: bool = False,
        timeout: float | None = None,
    ) -> "KeyWrite":
        from raftkv.client.sansio.key_writes import put_key

        submit = self._submit_within(timeout)
        return await put_key(submit, as_bytes(key), as_bytes(value), conditions, ttl=ttl, lease=lease, prev_kv=prev_kv)

    def _submit_within(self, timeout: float | None) -> "AsyncSubmitCommand":
        """A function that submits the commands of key_writes.py, which all share this timeout."""
        requests.check_number(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        # Only the write is guarded: its lease must also be revoked when a guard has refused it.
        client = self._client if isinstance(self, AsyncGuarded) else self

        def submit(command: Command) -> Awaitable[Answer]:
            left_s = ends_at - monotonic()
            if left_s <= 0:
                raise DeadlineExceeded(f"not sent within {timeout_s:.3g} s, nothing was changed: give a longer timeout")
            kind = LEADER_READ if command[0] == KEEP_ALIVE else self._write_kind
            return (self if command[0] == TXN else client)._submit(command, kind, left_s)

        return submit

    async def increment(self, key: Bytes, delta: int = 1, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """Add to the integer that a key holds as decimal text, atomically. A missing key counts as 0.

        Args:
            key: The key.
            delta: The number to add, which may be negative.
            lease: A lease or its id, which is attached to the key if this call creates it. An existing key keeps its
                own lease. 0 means no lease.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The new number.

        Raises:
            NotANumber: The value is not a decimal integer, or the value or the sum does not fit in 64 bits.
            LeaseNotFound: The key cannot be created, because the lease does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> await kv.increment("steps")
            1
            >>> await kv.increment("steps", 10)
            11
            >>> await kv.get("steps")
            b'11'
        """
        return view(NumberAnswer, await self._write(requests.increment(key, delta, lease), timeout)).number

    async def append(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """Append to the value of a key, atomically. A missing key counts as empty.

        Args:
            key: The key.
            value: The bytes or text to append.
            lease: A lease or its id, which is attached to the key if this call creates it. An existing key keeps its
                own lease. 0 means no lease.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The new length of the value in bytes.

        Raises:
            ValueTooLarge: The value would exceed the limit of the cluster.
            LeaseNotFound: The key cannot be created, because the lease does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return view(NumberAnswer, await self._write(requests.append(key, value, lease), timeout)).number

    def guarded(self, key: Bytes, create_revision: Revision) -> "AsyncGuarded":
        """Make writes conditional on a key that must still exist with the same create revision.

        The key and its create revision are a fencing token: a client that has lost a lock can no longer write, however
        late it notices the loss. A refused write raises FencingTokenStale and has changed nothing. Call `guarded` on
        the result to add another guard; all guards must then hold.

        Args:
            key: The key that must exist, such as the key of a lock.
            create_revision: The revision at which that key must have been created.

        Returns:
            An object with the write methods of the client, each of which checks the guard.

        Examples:
            >>> created = await kv.put("owner", "worker-7")
            >>> mine = kv.guarded("owner", created.revision)
            >>> await mine.increment("steps")
            1
            >>> await kv.delete("owner")
            1
            >>> try:
            ...     await mine.increment("steps")
            ... except raftkv.FencingTokenStale:
            ...     print("no longer the owner")
            no longer the owner
        """
        return AsyncGuarded(self, (as_bytes(key), create_revision))

    @property
    def _timeout_s(self) -> float:
        """The timeout in seconds of calls that have no `timeout` argument."""
        return self._options.timeout_s

    @property
    def _user_name(self) -> str:
        """The user that the client logs in as, or else the user in its certificate. Empty if there is neither."""
        options = self._options
        return options.user or ("" if options.tls is None else options.tls.common_name())

    def _write(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, self._write_kind, timeout)

    def _read(self, command: Command, stale: bool, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, STALE_READ if stale else READ, timeout)

    async def _commit(self, command: Command, timeout: float | None) -> TxnResult:
        # A transaction without writes is sent as a read, which needs no log entry, unless it has guards: only a write
        # can be guarded. Most transactions write in their `then` branch, so check that before `as_read` searches all.
        is_guarded = self._guards or command[0] == GUARDED
        if is_guarded or own_entries.INHERITED:
            own_entries.check_txn(self._guards, command)
        if not is_guarded and not any(
            operation[0] in (PUT, DELETE_RANGE) for operation in TxnCommand(*command).success
        ):
            command = as_read(command)
        kind = READ if command[0] == READ_TXN else self._write_kind
        if tracing.tracer is None:
            return txn_result(await self._submit(command, kind, timeout))
        with tracing.tracer.call("txn"):
            return txn_result(await self._submit(command, kind, timeout))


class AsyncGuarded(AsyncWrites):
    """The write methods of a client, protected by fencing tokens. `kv.guarded` and the `guard` of a lock return it.

    A write is applied only if every guard key still exists with the create revision given for it. Otherwise the write
    raises FencingTokenStale and changes nothing. The cluster checks the guards and applies the write in one atomic
    step.

    `guarded` adds another guard. Reads need no guard, so use the client for them.
    """

    def __init__(self, writes: AsyncWrites, guard: tuple[bytes, Revision]) -> None:
        self._client: AsyncWrites = writes._client if isinstance(writes, AsyncGuarded) else writes
        self._guards = (*writes._guards, guard)
        self._void_reasons = writes._void_reasons
        self._write_kind = writes._write_kind

    def __repr__(self) -> str:
        guards = ", ".join(f"{key.decode(errors='replace')!r} with token {token}" for key, token in self._guards)
        return f"<{type(self).__name__} by {guards}>"

    @property
    def _timeout_s(self) -> float:
        return self._client._timeout_s

    def _lane(self, prefix: bytes) -> "AsyncLane":
        return self._client._lane(prefix)

    def _submit(self, command: Command, kind: int, timeout_s: float | None) -> Awaitable[Answer]:
        if command[0] != RANGE:  # reads need no guards
            for reason in filter(None, self._void_reasons):
                raise FencingTokenStale(reason[0])
            command = requests.guarded(self._guards, command)
        return self._client._submit(command, kind, timeout_s)


class AsyncVerbs(AsyncWrites):
    """All verbs of the asyncio client. An engine carries their commands to the cluster."""

    _is_closed = False

    def _use_engine(self, engine: "AsyncEngine[AsyncWatch]") -> None:
        """Send everything through this engine from now on. All state that depends on the engine is set here."""
        self._kv_engine = engine
        self._options = engine.options
        self._submit = self._first_submit
        self._write_kind = WRITE if engine.options.session else WRITE_WITHOUT_SESSION
        self._idle_leases: dict[tuple[int, float, str], list[Renewal]] = {}
        """Leases that released locks have left for reuse (kept_lease.py), by fork generation, TTL and lock name."""
        self._lanes: dict[int, AsyncLanes] = {}
        """The lanes for `take`, by fork generation: a thread of the parent may have held a lane's lock at the fork."""

    def _first_submit(self, command: Command, kind: int, timeout_s: float | None) -> Awaitable[Answer]:
        """Send the first command, and replace `_submit` with the engine's function, which later calls use directly."""
        self._submit = self._kv_engine.bind()
        return self._submit(command, kind, timeout_s)

    def _lane(self, prefix: bytes) -> "AsyncLane":
        from raftkv.client.lanes import AsyncLanes

        # If the client is closed or in the wrong event loop, raise now instead of after waiting for the lane.
        self._kv_engine.bind()
        return self._lanes.setdefault(fork.generation(), AsyncLanes(self._kv_engine.new_session)).of(prefix)

    @property
    def _was_reached(self) -> bool:
        """Whether the cluster has ever answered this client."""
        return self._kv_engine.cluster_view.was_reached

    @property
    def _finds_changes_quickly(self) -> bool:
        """Whether a range with `min_mod` reads only the changed keys. etcd and older members read the whole range."""
        return self._kv_engine.cluster_view.are_members_since((0, 3, 2))

    def _check_loop(self) -> None:
        """Raise InvalidRequest if the client is used outside the event loop that it belongs to."""
        self._kv_engine.check_loop()

    def _idle_lease_ids(self) -> list[int]:
        """The idle leases of this process, for `close` to revoke."""
        # Copy the items, because other threads may change the dict.
        by_kind = [*self._idle_leases.items()]
        return [each.lease_id for kind, idle in by_kind if kind[0] == fork.generation() for each in idle]

    # Reads.

    @overload
    async def get(
        self, key: Bytes, default: None = None, *, stale: bool = False, timeout: float | None = None
    ) -> bytes | None: ...

    @overload
    async def get(
        self, key: Bytes, default: Default, *, stale: bool = False, timeout: float | None = None
    ) -> bytes | Default: ...

    async def get(self, key: Bytes, default: Any = None, *, stale: bool = False, timeout: float | None = None) -> Any:
        """Read the value of a key.

        Unless `stale` is set, the read is linearizable: it sees every write that any client had completed before the
        read began. The value is bytes, which never equal a str; `get_text` returns text.

        Args:
            key: The key.
            default: What to return if the key does not exist.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The value, or `default`.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("job/1", "queued")
            >>> await kv.get("job/1")
            b'queued'
            >>> await kv.get("job/2", b"unknown")
            b'unknown'
        """
        command = builders.get(as_bytes(key), serializable=stale)
        answer = await self._submit(command, STALE_READ if stale else READ, timeout)
        items = answer[2]
        if not items:
            return default
        return ComparedValue(items[5]) if DEV_MODE else items[5]

    @overload
    async def get_text(
        self, key: Bytes, default: None = None, *, stale: bool = False, timeout: float | None = None
    ) -> str | None: ...

    @overload
    async def get_text(
        self, key: Bytes, default: Default, *, stale: bool = False, timeout: float | None = None
    ) -> str | Default: ...

    async def get_text(
        self, key: Bytes, default: Any = None, *, stale: bool = False, timeout: float | None = None
    ) -> Any:
        """Read the value of a key as text, with the guarantees of `get`.

        Args:
            key: The key.
            default: What to return if the key does not exist.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The value, decoded as UTF-8, or `default`.

        Raises:
            UnicodeDecodeError: The value is not UTF-8.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        value = await self.get(key, stale=stale, timeout=timeout)
        return default if value is None else value.decode()

    async def get_kv(self, key: Bytes, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None:
        """Read a key with its value, revisions, version and lease, with the guarantees of `get`.

        Args:
            key: The key.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The key, or None if it does not exist.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        answer = await self._read(requests.get(key, stale), stale, timeout)
        return key_value_or_none(view(GetAnswer, answer).kv)

    async def range(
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
        stale: bool = False,
        counted: bool = True,
        timeout: float | None = None,
    ) -> RangeResult:
        """Read a key, a range of keys, or the keys with a prefix, all at one revision.

        The read is linearizable unless `stale` is set. A range that is too large for one answer is read in pages and
        joined. That works only in ascending order of keys: with any other order, check the result's `more`.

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
            counted: Whether to count the keys beyond `limit`. False is faster for a large range, but the result's
                `count` then says nothing about those keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page. None uses the client's timeout.

        Returns:
            The keys in `kvs`, together with `more`, `count` and `revision`.

        Raises:
            Compacted: The revision has been compacted.
            FutureRevision: The cluster has not reached the revision yet.
            InvalidRequest: Neither or both of `key` and `prefix` are given, or another argument is invalid.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> for name in ("a", "b", "c"):
            ...     result = await kv.put(f"job/{name}", "queued")
            >>> found = await kv.range(prefix="job/", limit=2)
            >>> [pair.key for pair in found.kvs], found.more, found.count
            ([b'job/a', b'job/b'], True, 3)
        """
        command = requests.range_(
            key,
            range_end,
            prefix=prefix,
            limit=limit,
            revision=revision,
            sort_by=sort_by,
            descending=descending,
            keys_only=keys_only,
            count_only=count_only,
            stale=stale,
            counted=counted,
        )
        return await self._range(command, stale, timeout)

    async def get_prefix(self, prefix: Bytes, *, stale: bool = False, timeout: float | None = None) -> list[KeyValue]:
        """Read all keys with a prefix, at one revision. Use `scan` if they may not fit in memory.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page of a large result. None uses the client's timeout.

        Returns:
            The keys with their values, in ascending order of keys.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return (await self._range(requests.range_(prefix=prefix, stale=stale, counted=False), stale, timeout)).kvs

    async def scan(
        self, prefix: Bytes = b"", *, page_keys: int = PAGE_KEYS, stale: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys with a prefix. They are read page by page, all at the revision of the first page.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            page_keys: The maximum number of keys that one request reads.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline in seconds of each page. None uses the client's timeout.

        Yields:
            Each key with its value, in ascending order of keys.

        Raises:
            Compacted: The revision was compacted during a long scan. Start the scan again.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        pager = Pager(requests.range_(prefix=prefix, stale=stale, counted=False), page_keys)
        while pager.command is not None:
            for kv in pager.feed(await self._read(pager.command, stale, timeout)):
                yield kv

    async def count(self, prefix: Bytes = b"", *, stale: bool = False, timeout: float | None = None) -> int:
        """Count the keys with a prefix.

        Args:
            prefix: The prefix. An empty prefix selects all keys.
            stale: Let a member answer from its own data, which needs no quorum but may be out of date.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of keys.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = requests.range_(prefix=prefix, count_only=True, stale=stale)
        return (await self._range(command, stale, timeout)).count

    async def compact(self, revision: Revision, *, timeout: float | None = None) -> Revision:
        """Delete the history before a revision. The cluster also does this by itself, so few programs need to.

        Args:
            revision: The oldest revision that can still be read and watched afterwards.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The current revision of the store.

        Raises:
            Compacted: The history has already been compacted up to this revision.
            FutureRevision: The cluster has not reached this revision yet.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return int((await self._write(requests.compact(revision), timeout))[1])

    async def limits(self, *, timeout: float | None = None) -> dict[str, int]:
        """Read the limits of the cluster.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            Each limit by its name, such as `txn_operations_max`. Sizes are in bytes, and times in milliseconds.

        Raises:
            Unsupported: The cluster is etcd, or the member is older than version 0.3.2.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return dict((await self._limits_request([LIMITS, 0], READ, timeout))[2])

    async def limits_set(self, limits: Mapping[str, int], *, timeout: float | None = None) -> None:
        """Change limits of the running cluster. Either all of the changes are applied, or none.

        Members older than version 0.3.2 cannot open the store afterwards.

        Args:
            limits: The new values, with the names and units of `limits()`, such as `{"txn_operations_max": 1000}`.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            InvalidRequest: A name or a value is not accepted.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            Unsupported: The cluster is etcd, or a member is older than version 0.3.2.
            OutcomeUnknown: The answer was lost. It is safe to repeat the call.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        # Without a session, because it must also work when `sessions_max` is reached.
        await self._limits_request([LIMITS_SET, 0, dict(limits)], WRITE_WITHOUT_SESSION, timeout)

    async def _limits_request(self, command: Command, kind: int, timeout: float | None) -> Answer:
        try:
            return await self._submit(command, kind, timeout)
        except (Unsupported, InvalidRequest) as error:
            if causes.cause_of(error) != causes.UNKNOWN_OPERATION:
                raise
            raise Unsupported("showing and setting limits needs version 0.3.2 on every member: upgrade first") from None

    # Watches.

    def watch(
        self,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        start_revision: Revision = 0,
        prev_kv: bool = False,
        only: Literal["put", "delete"] | None = None,
        progress: bool = False,
        timeout: float | None = None,
        reconnect_timeout: float | None = None,
        patience: float | None = None,
    ) -> "AsyncWatch":
        """Watch a key, a range of keys or a prefix, and receive every change exactly once and in order.

        Iterate over the watch for single events, or over its `batches()` for all events of a revision together. If its
        member fails, the watch continues on another member, without a gap or a duplicate.

        The iteration raises WatchCompacted if the next events have been compacted. Then read the keys again, and watch
        from the revision after that read.

        The watch also leaves a member that has lost the majority or stays behind. A slow consumer gets its events
        later, and does not affect other clients. The asyncio client buffers up to 10,000 events or 16 MiB per watch.

        Args:
            key: A single key, or the first key of a range.
            range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
            prefix: Select all keys with this prefix, instead of `key` and `range_end`.
            start_revision: The first revision to report. 0 reports the changes after the watch has started, which it
                does when its block is entered or it is first used.
            prev_kv: Include in each event the key as it was before the change.
            only: Report only "put" events, or only "delete" events. None reports both.
            progress: Let `batches()` also yield empty batches, which tell up to which revision all events have arrived.
            timeout: Seconds that the start of the watch may take; it does not limit the wait for events. None uses the
                client's timeout.
            reconnect_timeout: After this many seconds without a member that serves it, the watch raises the last
                error. None keeps trying forever.
            patience: The older name of `reconnect_timeout`.

        Returns:
            The watch, which is a context manager and an iterator of events.

        Raises:
            InvalidRequest: Neither or both of `key` and `prefix` are given, or another argument is invalid.
            ClientClosed: The client was closed.

        Examples:
            >>> async with kv.watch(prefix="job/") as watch:
            ...     result = await kv.put("job/1", "queued")
            ...     async for event in watch:
            ...         print(event.type, event.key, event.text)
            ...         break
            put b'job/1' queued
        """
        from raftkv.client.sansio.watch_state import WatchState

        command = requests.watch(key, range_end, prefix, start_revision, prev_kv, only)
        reconnect_timeout = requests.renamed_argument("reconnect_timeout", reconnect_timeout, "patience", patience)
        requests.check_number(timeout)
        requests.check_number(reconnect_timeout, "reconnect_timeout")
        timeout_s = self._timeout_s if timeout is None else timeout
        return self._kv_engine.open_watch(WatchState(command, progress=progress), timeout_s, reconnect_timeout)

    @overload
    async def wait(
        self,
        key: Bytes,
        *,
        until: Literal["exists", "changed"] = "exists",
        after: Revision = 0,
        timeout: float | None = None,
    ) -> KeyValue: ...

    @overload
    async def wait(
        self, key: Bytes, *, until: Until, after: Revision = 0, timeout: float | None = None
    ) -> KeyValue | None: ...

    async def wait(
        self, key: Bytes, *, until: Until = "exists", after: Revision = 0, timeout: float | None = None
    ) -> KeyValue | None:
        """Wait until a key exists, is deleted or has changed. If the condition already holds, return at once.

        The client does not poll: it sends one request, which the member answers when the condition holds.

        Args:
            key: The key.
            until: The condition. "exists" and "deleted" wait until the key is present or absent. "changed" waits until
                it exists and was written after revision `after`. "differs" waits until it is either changed or absent.
            after: The revision that "changed" and "differs" compare with, usually the `mod_revision` that you last saw.
            timeout: Seconds to wait. 0 looks once. None does not mean forever: it uses the client's timeout, 5 seconds
                by default.

        Returns:
            The key at the revision at which the condition holds, or None if it does not exist then.

        Raises:
            DeadlineExceeded: The condition did not hold within the timeout.
            InvalidRequest: `until` or `after` is invalid.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> writing = kv.start(lambda kv: kv.put("job/1", "done"))
            >>> pair = await kv.wait("job/1", timeout=60)
            >>> pair.text
            'done'
        """
        return (await self.wait_for([key], until=until, after=after, timeout=timeout)).kvs[0]

    async def wait_for(
        self,
        keys: Sequence[Bytes],
        *,
        until: Until = "exists",
        any: bool = False,
        after: Revision = 0,
        timeout: float | None = None,
    ) -> WaitResult:
        """Wait until a condition holds for several keys at the same revision, or for any one of them.

        Args:
            keys: The keys, at least one.
            until: The condition: "exists", "deleted", "changed" or "differs", as for `wait`.
            any: Return as soon as the condition holds for one of the keys, instead of for all.
            after: The revision that "changed" and "differs" compare with.
            timeout: Seconds to wait. 0 looks once. None does not mean forever: it uses the client's timeout, 5 seconds
                by default.

        Returns:
            The revision at which the condition holds, and all of the keys at that revision.

        Raises:
            DeadlineExceeded: The condition did not hold within the timeout.
            InvalidRequest: `keys` is empty or is a single string, or `until` or `after` is invalid.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = requests.wait(keys, until, any, after)
        requests.check_number(timeout)
        timeout_s, failure = self._timeout_s if timeout is None else timeout, None
        if timeout_s > 0:
            try:
                return await self._wait_for(keys, until=until, any=any, after=after, timeout=timeout)
            except RaftKVError as error:
                if not error.retryable or (requests.has_run_out(error) and timeout_s >= requests.SHORT_WAIT_S):
                    raise
                # The time may have been too short for an answer, or the error may name an outage that is long over.
                failure = error
        try:
            look_s = None if failure is None else min(requests.SHORT_WAIT_S, self._timeout_s)
            found = wait_result(await self._wait(requests.look_once(command), look_s))
        except RaftKVError as error:
            raise failure or error from None
        if not requests.is_wait_over(command, found.kvs):
            raise requests.wait_timeout_error(command, timeout_s)
        return found

    async def _wait_for(
        self,
        keys: Sequence[Bytes],
        *,
        until: Until = "exists",
        any: bool = False,
        after: Revision = 0,
        timeout: float | None,
    ) -> WaitResult:
        """`wait_for` as one request that never outlasts its timeout, for callers that repeat it."""
        command = requests.wait(keys, until, any, after)
        try:
            return wait_result(await self._wait(command, timeout))
        except DeadlineExceeded as error:
            raise requests.wait_timeout_error(command, self._timeout_s if timeout is None else timeout, error) from None

    async def wait_prefix(self, prefix: Bytes, *, after: Revision = 0, timeout: float | None = None) -> KeyValue:
        """Wait until there is a key with a prefix. If there already is one, return at once.

        Args:
            prefix: The prefix.
            after: Consider only keys that were written after this revision. 0 considers all keys.
            timeout: Seconds to wait. 0 looks once. None does not mean forever: it uses the client's timeout, 5 seconds
                by default.

        Returns:
            One such key, with its value.

        Raises:
            DeadlineExceeded: There was no such key within the timeout.
            InvalidRequest: `after` is negative.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        requests.check_number(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        request_timeout = timeout if timeout_s >= requests.SHORT_WAIT_S else None
        page = range_result(await self._read(requests.first_written(prefix, after), False, request_timeout))
        if page.kvs:
            return page.kvs[0]
        event = None
        if (left_s := ends_at - monotonic()) > 0:
            # The watch starts just after the revision of the read, so that no write in between is missed.
            start = max(after, page.revision) + 1
            watch = self.watch(prefix=prefix, start_revision=start, only="put", timeout=request_timeout)
            try:
                event = await watch.poll(left_s)
            finally:
                await watch.close()
        if event is None:
            raise DeadlineExceeded(f"no key below {as_bytes(prefix)!r} was written within {timeout_s:.3g} s")
        return event.kv

    # Leases.

    def lease(self, ttl: float, *, timeout: float | None = None, shared_id: int = 0) -> "AsyncKeptLease":
        """Make a lease that is kept alive for as long as its `with` block runs.

        The lease is granted on entry, renewed in the background, and revoked on exit, which deletes its keys. Entering
        raises the errors of `lease_grant`. An outage does not interrupt the block: check `lease.lost`, which is set
        when the lease has or may have expired, or `lease.valid_for`.

        Args:
            ttl: Seconds after the last renewal at which the lease expires, for example if this process fails.
            timeout: The deadline of the grant in seconds. None uses the client's timeout.
            shared_id: The id of a lease that several clients keep alive together. The first client grants it, none
                revokes it, and it expires `ttl` seconds after the last renewal by any of them. 0 makes a lease for
                this client alone.

        Returns:
            The lease, which is a context manager. Nothing is sent to the cluster until it is entered.

        Examples:
            >>> async with kv.lease(10) as lease:
            ...     result = await kv.put("worker/7", "alive", lease=lease)
            ...     await kv.get("worker/7")
            b'alive'
            >>> await kv.count("worker/")
            0
        """
        from raftkv.client.kept_lease import AsyncKeptLease

        requests.check_number(ttl, "ttl")
        requests.check_number(timeout)
        return AsyncKeptLease(self, self._kv_engine.lease_renewer, ttl, timeout, shared_id)

    async def lease_grant(self, ttl: float, *, lease_id: int = 0, timeout: float | None = None) -> GrantedLease:
        """Grant a lease that you renew yourself. When it expires, its keys are deleted.

        Renew it with `lease_keep_alive_once`, or use `lease` instead, which renews in the background.

        Args:
            ttl: Seconds until the lease expires unless it is renewed. A TTL below the cluster's minimum, 2 seconds by
                default, is raised to that minimum.
            lease_id: The id for the lease. 0 lets the cluster choose.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The id of the lease, and the TTL that was granted.

        Raises:
            LeaseExists: A lease with this id already exists.
            TooManyLeases: The cluster, the user or one of its roles has reached its limit of leases.
            LeaseTtlTooLarge: `ttl` is above 9,000,000,000 seconds.
            InvalidRequest: `ttl` is 0 or less.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return granted_lease(await self._write(requests.lease_grant(ttl, lease_id), timeout))

    async def lease_revoke(self, lease_id: LeaseId, *, timeout: float | None = None) -> int:
        """Revoke a lease and delete all of its keys, at one revision.

        Args:
            lease_id: The lease or its id.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of deleted keys.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return view(NumberAnswer, await self._write(requests.lease_revoke(lease_id), timeout)).number

    async def lease_keep_alive_once(self, lease_id: LeaseId, *, timeout: float | None = None) -> float:
        """Renew a lease once.

        Args:
            lease_id: The lease or its id.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The TTL in seconds. To be safe, count it from the moment before this call.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return renewed_ttl(await self._ask_leader(requests.keep_alive([lease_id]), timeout), as_lease_id(lease_id))

    async def lease_ttl(self, lease_id: LeaseId, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo:
        """Ask the leader how much time a lease has left.

        Args:
            lease_id: The lease or its id.
            keys: Also list the keys that are attached to the lease.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The remaining time and the TTL in seconds, and the attached keys if `keys` is set.

        Raises:
            LeaseNotFound: The lease does not exist, or has expired.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return lease_info(await self._ask_leader(requests.lease_ttl(lease_id, keys), timeout), as_lease_id(lease_id))

    async def leases(self, *, timeout: float | None = None) -> list[int]:
        """List the leases of the cluster.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The ids of all leases, in ascending order.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return sorted(view(LeasesAnswer, await self._read(requests.leases(), False, timeout)).leases)

    # The cluster.

    async def status(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """Ask every member for its own status.

        A member that does not answer causes no error. Its `role` is "unreachable", and its `errors` say why.
        Members behind a load balancer are found with further connections.

        Args:
            timeout: Seconds to wait for a member. None uses the client's timeout.

        Returns:
            One dict per member, with at least the keys `name`, `id`, `endpoint`, `role`, `term`, `leader`,
            `commit_index`, `applied_index`, `revision`, `db_size_bytes`, `version` and `errors`. `causes`
            has a stable name for each of the errors, such as "connection_refused" or "no_quorum". `endpoint` is the
            address that the member advertises. If it has answered at another one, `answered_at` has that.

        Raises:
            InvalidRequest: `timeout` is NaN.
        """
        from raftkv.client.pinned import collect_status

        # Check the timeout here: an error from asking a member is not raised, but becomes part of its status.
        requests.check_number(timeout)
        return [dict(row) for row in await collect_status(self._kv_engine, timeout)]

    async def ping(self, *, timeout: float | None = None) -> float:
        """Measure the round trip to one member. This needs no quorum.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The round-trip time in seconds, including the time to connect if there was no connection.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        started_at = monotonic()
        await self._read([PING], True, timeout)
        return monotonic() - started_at

    async def members(self, *, timeout: float | None = None) -> list[Member]:
        """List the members of the cluster. One member answers from its own state, which needs no quorum.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The voters and learners that this member knows of.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        answer = await self._read([MEMBERS], True, timeout)
        return [member(mapping) for mapping in answer[1]]

    async def member_add(
        self, name: str, peer_address: str, *, learner: bool = False, timeout: float | None = None
    ) -> int:
        """Add a member to the cluster. Afterwards, start its server under this name with `--join`.

        Args:
            name: The name of the new member.
            peer_address: The address at which the other members reach it, as HOST:PORT.
            learner: Keep the member without a vote. Otherwise it becomes a voter once it has caught up.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The id of the new member.

        Raises:
            MembershipRefused: The member cannot be added, for example because its peer address is taken.
            MembershipBusy: Another membership change was still in progress at the deadline.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = requests.change_members(add=[(name, peer_address, learner)])
        answer = await self._control(command, timeout)
        return int(answer[1]["ids"][name])

    async def member_change(
        self,
        *,
        promote: Sequence[str] = (),
        demote: Sequence[str] = (),
        remove: Sequence[str] = (),
        force: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Promote, demote and remove members, all in one membership change.

        Args:
            promote: The names of learners that become voters.
            demote: The names of voters that become learners.
            remove: The names of members to remove.
            force: Make the change even if the reachable voters are no quorum afterwards.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            MembershipRefused: A name is unknown, a learner has not caught up, or the quorum would be lost.
            MembershipBusy: Another membership change was still in progress at the deadline.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = requests.change_members((), promote, demote, remove, force)
        await self._control(command, timeout)

    async def member_promote(self, *names: str, timeout: float | None = None) -> None:
        """Promote learners to voters.

        Args:
            *names: The names of the learners.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            MembershipRefused: A name is not that of a learner, or a learner has not caught up. The message says how
                far it is behind.
            MembershipBusy: Another membership change was still in progress at the deadline.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self.member_change(promote=names, timeout=timeout)

    async def member_remove(self, *names: str, force: bool = False, timeout: float | None = None) -> None:
        """Remove members permanently. A removed member stops; a leader transfers its leadership first.

        Args:
            *names: The names of the members.
            force: Remove them even if the reachable voters are no quorum afterwards.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            MembershipRefused: A name is unknown, or the quorum would be lost.
            MembershipBusy: Another membership change was still in progress at the deadline.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self.member_change(remove=names, force=force, timeout=timeout)

    async def move_leader(self, name: str = "", *, timeout: float | None = None) -> Mapping[str, Any]:
        """Transfer leadership to another member.

        Args:
            name: The name of the new leader. If it is empty, the most suitable voter is chosen.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The `id`, `name` and `address` of the new leader.

        Raises:
            TransferRefused: The member has no vote, does not answer or is too far behind, or another member was
                elected.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        answer = await self._control(builders.move_leader(name), timeout)
        return cast(Mapping[str, Any], answer[1]["leader"])

    async def defragment(self, address: str, *, timeout: float | None = None) -> Mapping[str, Any]:
        """Have one member rewrite its database file without the free pages. The member keeps serving meanwhile.

        Simultaneous calls share one run.

        Args:
            address: The client address of the member, as HOST:PORT.
            timeout: The deadline of the call in seconds. None means one hour.

        Returns:
            The size of the file as `before_bytes` and `after_bytes`, and the duration as `seconds`.

        Raises:
            NoSpace: A second copy does not fit on the disk. The database file is unchanged.
            Overloaded: Writes arrive faster than the copy is made, or a snapshot is being installed. The database file
                is unchanged.
            RaftKVError: The member is unavailable, or has refused the call.
        """
        from raftkv.client.pinned import ask

        answer = await ask(self._kv_engine, address, [DEFRAGMENT], DEFRAGMENT_TIMEOUT_S if timeout is None else timeout)
        return cast(Mapping[str, Any], answer[1])

    async def usage(self, address: str, *, timeout: float | None = None) -> Mapping[str, Any]:
        """Ask one member which prefixes use its space, and who has written the most in the last minutes.

        Args:
            address: The client address of the member, as HOST:PORT.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            A mapping with two lists, each with its largest entry first. `prefixes` has entries with `prefix`, `keys`,
            `live_bytes` and `history_bytes`; the prefix None stands for all other keys. `writers` has entries with
            `user`, `address`, `bytes_per_s` and `writes_per_s`. `age_s` is the age of the count in seconds, and
            `is_complete` is False while the first count is running. `is_restricted` is True if the user lacks the role
            root, and so sees only the prefixes that it may read and its own writes.

        Raises:
            Unsupported: The cluster is etcd or that of `raftkv.testing`, or the member is older than version 0.3.2 or
                has no store.
            RaftKVError: The member is unavailable, or has refused the call.
        """
        from raftkv.client.pinned import ask

        status = (await ask(self._kv_engine, address, [STATUS, WITH_USAGE], timeout))[1]
        if "usage" not in status:
            raise Unsupported(f"{address} reports no usage: that needs a member of raftkv 0.3.2 or newer with a store")
        return cast(Mapping[str, Any], status["usage"])

    async def backup(
        self,
        write: Callable[[bytes], object],
        *,
        stale: bool = False,
        restart: Callable[[], object] | None = None,
        progress: Callable[[str, int, int], object] | None = None,
        finish: Callable[[], object] | None = None,
        timeout: float | None = None,
    ) -> Mapping[str, Any]:
        """Download a copy of all data from the first endpoint whose member is up to date.

        Unless `stale` is set, a quorum confirms that the member has every write that was acknowledged before the call.
        With asyncio, `write`, `restart`, `progress` and `finish` may be coroutine functions.

        Args:
            write: Called with each piece of the backup, and must accept the whole piece. Together the pieces are a
                file for `raftkv snapshot restore`.
            stale: For emergencies. Ask no quorum, and take the data of the most advanced member among the endpoints.
            restart: Called to discard what `write` has received, so that a failed download can start again on a new
                connection. With None, a download that fails midway raises its error.
            progress: Called as `progress(step, done_bytes, total_bytes)` during the steps "copy" (on the member) and
                "download". None reports no progress.
            finish: Called after the last piece, to make the backup durable. If it raises, the member does not count
                the backup as saved. With None, the backup counts once `write` has taken all pieces.
            timeout: Seconds that the search for a member may take. The copy and the download go on for as long as they
                make progress. None uses the client's timeout.

        Returns:
            A mapping with `revision`, `index`, `size_bytes`, `checksum` (the CRC-32 of the whole file), `cluster_id`,
            `cluster_name`, `endpoint` and `stale`.

        Raises:
            NoQuorum: No member can reach a quorum that confirms that it is up to date.
            NotLeader: No leader confirms that a member is up to date.
            Unreachable: No member with a current store could be reached.
            DeadlineExceeded: The copy or the download has stopped making progress.
            NoSpace: The member has no room for its copy.
            Corruption: The size or the checksum of the download does not match.
            ClusterMismatch: The endpoints belong to different clusters.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        from raftkv.client.backup import AsyncDownload, is_of_another_cluster, two_clusters_error
        from raftkv.client.pinned import ask_status, connect

        requests.check_number(timeout)
        addresses = list(self._kv_engine.cluster_view.endpoints)
        if stale and len(addresses) > 1:
            replies = list(zip(addresses, await ask_status(self._kv_engine, addresses, timeout), strict=True))
            for _, row in replies:
                if isinstance(row, RaftKVError) and is_of_another_cluster(row):
                    raise two_clusters_error(row.message)
            applied = {at: 0 if isinstance(row, RaftKVError) else row.get("applied_index", 0) for at, row in replies}
            addresses.sort(key=applied.__getitem__, reverse=True)
        timeout_s = self._options.timeout_s if timeout is None else timeout
        download = AsyncDownload(
            lambda address: connect(self._kv_engine, address),
            write,
            restart,
            progress,
            stale=bool(stale),
            timeout_s=timeout_s,
            finish=finish,
        )
        return await download.run(addresses, self._kv_engine.cluster_view.may_be_balancer)

    # Users and roles: docs/auth.md.

    async def auth_enable(self, *, timeout: float | None = None) -> None:
        """Enable authentication, so that requests need a login from now on.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RootUserMissing: There is no user named root.
            RootRoleMissing: The user root lacks the role root.
            InsecurePeers: The members do not use mutual TLS with each other.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(builders.auth_enable(), timeout)

    async def auth_disable(self, *, timeout: float | None = None) -> None:
        """Disable authentication, so that everything is permitted without a login. This invalidates all logins.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(builders.auth_disable(), timeout)

    async def auth_status(self, *, timeout: float | None = None) -> AuthStatus:
        """Ask whether authentication is enabled.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            A named tuple of `enabled` and `revision`, which is the revision of the users and roles.

        Raises:
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return auth_requests.auth_status(await self._read(builders.auth_status(), False, timeout))

    async def user_add(self, name: str, password: str | None, *, timeout: float | None = None) -> None:
        """Add a user, who has no roles yet.

        Args:
            name: The name of the user.
            password: The password, of which this call sends only a hash. None makes a user who can never have a
                password, and logs in with a client certificate.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            UserExists: A user with this name already exists.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        password_hash = None if password is None else await self._kv_engine.hash(password)
        await self._write(auth_requests.user_add(name, password_hash), timeout)

    async def user_delete(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a user, and invalidate the user's logins.

        Args:
            name: The name of the user.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            UserNotFound: The user does not exist.
            InvalidAuthManagement: The user is root, and authentication is enabled.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        with auth_requests.hiding_password(name):
            await self._write(builders.user_delete(name), timeout)

    async def user_change_password(self, name: str, password: str, *, timeout: float | None = None) -> None:
        """Change the password of a user, and invalidate the user's logins.

        Args:
            name: The name of the user.
            password: The new password, of which this call sends only a hash.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            UserNotFound: The user does not exist.
            InvalidRequest: The user was added without a password, or the password has more than 1,024 bytes.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        with auth_requests.hiding_password(name):
            await self._write(builders.user_change_password(name, await self._kv_engine.hash(password)), timeout)

    async def user_get(self, name: str, *, timeout: float | None = None) -> list[str]:
        """List the roles of a user.

        Args:
            name: The name of the user.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The names of the roles.

        Raises:
            UserNotFound: The user does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        with auth_requests.hiding_password(name):
            return list((await self._read(builders.user_get(name), False, timeout))[2])

    async def user_list(self, *, timeout: float | None = None) -> list[str]:
        """List the users.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The names of all users.

        Raises:
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return list((await self._read(builders.user_list(), False, timeout))[2])

    async def user_grant_role(self, user: str, role: str, *, timeout: float | None = None) -> None:
        """Give a role to a user.

        Args:
            user: The name of the user.
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            UserNotFound: The user does not exist.
            RoleNotFound: The role does not exist.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        with auth_requests.hiding_password(user):
            await self._write(builders.user_grant_role(user, role), timeout)

    async def user_revoke_role(self, user: str, role: str, *, timeout: float | None = None) -> None:
        """Take a role away from a user.

        Args:
            user: The name of the user.
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            UserNotFound: The user does not exist.
            RoleNotGranted: The user does not have this role.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        with auth_requests.hiding_password(user):
            await self._write(builders.user_revoke_role(user, role), timeout)

    async def role_add(self, role: str, *, timeout: float | None = None) -> None:
        """Add a role, which has no permissions yet.

        Args:
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RoleExists: A role with this name already exists.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(builders.role_add(role), timeout)

    async def role_delete(self, role: str, *, timeout: float | None = None) -> None:
        """Delete a role, and take it away from all users.

        Args:
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RoleNotFound: The role does not exist.
            InvalidAuthManagement: The role is root, and authentication is enabled.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(builders.role_delete(role), timeout)

    async def role_get(self, role: str, *, timeout: float | None = None) -> list[Permission]:
        """List the permissions of a role.

        Args:
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            One named tuple of `kind`, `key` and `range_end` per permission. An empty `range_end` means the key alone,
            and a zero byte all keys from `key` on.

        Raises:
            RoleNotFound: The role does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return auth_requests.permissions(await self._read(builders.role_get(role), False, timeout))

    async def role_list(self, *, timeout: float | None = None) -> list[str]:
        """List the roles.

        Args:
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The names of all roles.

        Raises:
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return list((await self._read(builders.role_list(), False, timeout))[2])

    async def role_grant_permission(
        self,
        role: str,
        kind: PermissionKind,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: float | None = None,
    ) -> None:
        """Permit a role to access a key, a range of keys or a prefix.

        This replaces any permission that the role has for exactly the same range.

        Args:
            role: The name of the role.
            kind: "read", "write" or "readwrite".
            key: A single key, or the first key of a range.
            range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
            prefix: Select all keys with this prefix, instead of `key` and `range_end`.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RoleNotFound: The role does not exist.
            InvalidRequest: `kind` is unknown, or neither or both of `key` and `prefix` are given.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(auth_requests.grant_permission(role, kind, key, range_end, prefix), timeout)

    async def role_revoke_permission(
        self,
        role: str,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: float | None = None,
    ) -> None:
        """Revoke the permission that a role was granted for exactly this key, range or prefix.

        Args:
            role: The name of the role.
            key: A single key, or the first key of a range.
            range_end: The end of the range, which is not included. A zero byte means all keys from `key` on.
            prefix: Select all keys with this prefix, instead of `key` and `range_end`.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RoleNotFound: The role does not exist.
            PermissionNotGranted: The role has no permission for exactly this range.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        await self._write(auth_requests.revoke_permission(role, key, range_end, prefix), timeout)

    async def role_set_quota(
        self,
        role: str,
        *,
        bytes: int | EllipsisType | None = ...,
        leases: int | EllipsisType | None = ...,
        pool_requests: int | EllipsisType | None = ...,
        timeout: float | None = None,
    ) -> None:
        """Set quotas of a role. None removes a quota, and a quota that you leave out stays as it is.

        Args:
            role: The name of the role.
            bytes: The maximum size of the keys in the ranges that the role may write. Each key counts as 256 bytes,
                plus three times its length, plus its value. Above the quota, writes raise NoSpace.
            leases: How many leases the users of the role may have together. Further grants raise TooManyLeases.
            pool_requests: How many pool requests the users of the role may have together. Further requests raise
                TooManyPoolRequests.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Raises:
            RoleNotFound: The role does not exist.
            InvalidRequest: A quota is not a valid number.
            Unsupported: The cluster is etcd, or a member is older than version 0.3.2.
            PermissionDenied: Authentication is enabled, and the user lacks the role root.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        command = auth_requests.set_quota(role, bytes=bytes, leases=leases, pool_requests=pool_requests)
        try:
            await self._write(command, timeout)
        except Unsupported as error:
            if causes.cause_of(error) != causes.UNKNOWN_OPERATION:  # as older members answer
                raise
            text = "quotas need version 0.3.2 on every member: upgrade first"
            raise Unsupported(text, details={"version": "0.3.2"}) from None

    async def role_quotas(self, role: str, *, timeout: float | None = None) -> dict[str, Quota]:
        """Read the quotas of a role, and how much of each is used.

        Args:
            role: The name of the role.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            A named tuple of `limit` and `used` for each of "bytes", "leases" and "pool_requests" that has a quota.
            `used` is None while the member is still counting the keys.

        Raises:
            RoleNotFound: The role does not exist.
            RaftKVError: The cluster is unavailable, or has refused the call.
        """
        return auth_requests.quotas(await self._read(builders.role_get(role), False, timeout))

    # Helpers that send a command as one of the kinds of retry.py.

    def _wait(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._kv_engine.wait(command, timeout)

    def _ask_leader(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, LEADER_READ, timeout)

    def _control(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, CONTROL, timeout)

    async def _range(self, command: Command, stale: bool, timeout: float | None) -> RangeResult:
        pager = Pager(command)
        kvs: list[KeyValue] = []
        while pager.command is not None:
            kvs += pager.feed(await self._read(pager.command, stale, timeout))
        return pager.result(kvs)
