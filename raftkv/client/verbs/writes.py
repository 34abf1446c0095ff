# generate-blocking: rewrite blocking/verbs_writes.py
"""The verbs that change keys, and guarded writes."""

from typing import TYPE_CHECKING, Any, Awaitable, Coroutine, Iterable

from raftkv.client.options import Options
from raftkv.client.process.clock import monotonic
from raftkv.client.results import (
    DeleteResult,
    KeyValue,
    PutResult,
    TxnResult,
    delete_result,
    put_result,
    range_result,
    txn_result,
)
from raftkv.client.sansio import own_entries, requests, tracing
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.client.sansio.requests import PAGE_KEYS, Bytes, LeaseId, Pager, as_bytes, as_lease_id
from raftkv.client.sansio.retry import LEADER_READ, READ, STALE_READ
from raftkv.common.guesses import advises_on_arguments
from raftkv.common.units import Revision
from raftkv.errors import DeadlineExceeded, FencingTokenStale, InvalidRequest, PreconditionFailed
from raftkv.wire.commands import (
    DELETE_RANGE,
    GUARDED,
    LEASE_TTL,
    LEASED_TXN,
    PREV_KV,
    PUT,
    RANGE,
    READ_TXN,
    TXN,
    Answer,
    Command,
    as_read,
)
from raftkv.wire.layouts import Header, NumberAnswer, TakeCommand, TxnAnswer, TxnCommand, view
from raftkv.wire.protocol import KEEP_ALIVE

if TYPE_CHECKING:
    from datetime import timedelta

    from raftkv.client.engine import AsyncSubmit
    from raftkv.client.lanes import AsyncLane
    from raftkv.client.sansio.key_writes import AsyncSubmitCommand, Conditions, KeyWrite
    from raftkv.client.sansio.txn import Txn

_READ_KINDS = {RANGE: READ, KEEP_ALIVE: LEADER_READ, LEASE_TTL: LEADER_READ}


def _revision_conditions(key: Bytes, if_revision: Revision | None) -> "Conditions":
    if if_revision is None:
        return ()
    from raftkv.client.sansio.key_writes import revision_is

    return [revision_is(as_bytes(key), requests.as_revision(if_revision))]


def _check_written(outcome: "KeyWrite", key: Bytes, if_revision: Revision | None) -> None:
    if not outcome.succeeded:
        found = f"has revision {outcome.found_revision}" if outcome.found_revision else "does not exist"
        raise PreconditionFailed(
            f"key {as_bytes(key).decode(errors='replace')!r} {found}, but if_revision is {if_revision}",
            details={"key": as_bytes(key), "mod_revision": outcome.found_revision},
        )


class AsyncWrites:
    """The verbs that change keys. A client and its guarded writes both have them."""

    _options: Options
    _submit: "AsyncSubmit"
    """Sends a command, given its kind (see retry.py) and a timeout in seconds. None uses the client's timeout."""
    _write_kind: int
    _guards: tuple[tuple[bytes, Revision], ...] = ()
    _void_reasons: tuple[Iterable[str], ...] = ()
    """The reasons of each guard that the client itself can invalidate (recipes/base/claim_watch.py)."""

    @advises_on_arguments
    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        lease: LeaseId = 0,
        ttl: "float | timedelta | None" = None,
        if_revision: Revision | None = None,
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
                replaces the key's expiry, and None or `math.inf` removes it. The key uses one of the cluster's leases.
            if_revision: Write only if this is the key's `mod_revision`, or with 0, only if the key does not exist. It
                needs the right to read the key. None sets no condition.
            prev_kv: Also return the key as it was before the write.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The revision of the write, and the previous key if `prev_kv` is set.

        Raises:
            InvalidRequest: The key is empty, or the key or the value is too large. Or `ttl` is not above 0, or is
                given with `lease`.
            PreconditionFailed: The key does not have the revision `if_revision`.
            TooManyLeases: `ttl` is given for a key that has none yet, and half of `leases_max`, or of the user's share
                or quota, is in use.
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
        if ttl is not None or if_revision is not None:
            conditions = _revision_conditions(key, if_revision)
            written = await self._put_key(
                key, value, conditions, ttl=ttl, lease=lease, prev_kv=prev_kv, timeout=timeout
            )
            _check_written(written, key, if_revision)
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

    async def set_ttl(self, key: Bytes, ttl: "float | timedelta | None", *, timeout: float | None = None) -> bool:
        """Set the time until a key expires, without sending its value.

        This is a write: the key gets a new `mod_revision`, and watches report a put. A key that was put with `lease`
        is detached from it, and that lease and its other keys do not change. The call needs the rights to read and to
        write the key.

        Args:
            key: The key.
            ttl: Seconds from now after which the key is deleted, as for `put`. None or `math.inf` removes the expiry.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            Whether the key exists. A missing key is not created.

        Raises:
            InvalidRequest: `ttl` is not above 0.
            TooManyLeases: The limit of expiring keys is reached, as for `put`.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("session/7", "alive", ttl=600)
            >>> await kv.set_ttl("session/7", 3600)
            True
            >>> await kv.set_ttl("session/8", 3600)
            False
        """
        from raftkv.client.sansio.key_writes import put_key

        ttl_s = requests.as_key_ttl(ttl)
        return (await put_key(self._submit_within(timeout), as_bytes(key), None, ttl=ttl_s)).succeeded

    @advises_on_arguments
    async def delete(self, key: Bytes, *, if_revision: Revision | None = None, timeout: float | None = None) -> int:
        """Delete a key.

        Args:
            key: The key.
            if_revision: Delete only if this is the key's `mod_revision`, as for `put`. None sets no condition.
            timeout: The deadline of the call in seconds. None uses the client's timeout.

        Returns:
            The number of deleted keys, which is 1, or 0 if the key did not exist.

        Raises:
            PreconditionFailed: The key does not have the revision `if_revision`. A missing key has revision 0.
            RaftKVError: The cluster is unavailable, or has refused the call.

        Examples:
            >>> result = await kv.put("job/1", "done")
            >>> await kv.delete("job/1")
            1
            >>> await kv.delete("job/1")
            0
        """
        if if_revision is not None:
            from raftkv.client.sansio.key_writes import delete_key

            outcome = await delete_key(
                self._submit_within(timeout), as_bytes(key), _revision_conditions(key, if_revision)
            )
            _check_written(outcome, key, if_revision)
            return outcome.deleted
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
        with CallOutcome() as outcome:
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
                if deleted:
                    outcome.on_changed(f"{deleted} of the keys were deleted")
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

        timeout = requests.as_timeout(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        lane = self._lane(TakeCommand(*command).prefix)
        take = AsyncTake(self._submit, lane, command, self._write_kind, timeout_s, ends_at)
        return await lane.run(lambda: take.run(reads_first=reads_first), timeout_s)

    def _lane(self, prefix: bytes) -> "AsyncLane":
        """The lane for the takes of this prefix. Raises ClientClosed."""
        raise NotImplementedError

    # Conditional writes.

    @advises_on_arguments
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
        ttl: "float | timedelta | None" = None,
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
        self, key: Bytes, value: Bytes, *, ttl: "float | timedelta | None" = None, timeout: float | None = None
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
        ttl: "float | timedelta | None",
        lease: LeaseId = 0,
        prev_kv: bool = False,
        timeout: float | None = None,
    ) -> "KeyWrite":
        from raftkv.client.sansio.key_writes import put_key

        ttl = requests.as_key_ttl(ttl)
        submit = self._submit_within(timeout)
        return await put_key(submit, as_bytes(key), as_bytes(value), conditions, ttl=ttl, lease=lease, prev_kv=prev_kv)

    def _submit_within(self, timeout: float | None) -> "AsyncSubmitCommand":
        """A function that submits the commands of key_writes.py or key_ttl.py, which all share this timeout."""
        timeout = requests.as_timeout(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        # Only the write is guarded: its lease must also be revoked when a guard has refused it.
        client = self._client if isinstance(self, AsyncGuarded) else self

        def submit(command: Command) -> Awaitable[Answer]:
            left_s = ends_at - monotonic()
            if left_s <= 0:
                raise DeadlineExceeded(f"not sent within {timeout_s:.3g} s, nothing was changed: give a longer timeout")
            kind = _READ_KINDS.get(command[0], self._write_kind)
            return (self if command[0] in (TXN, LEASED_TXN) else client)._submit(command, kind, left_s)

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
            for reasons in self._void_reasons:
                for reason in reasons:
                    raise FencingTokenStale(reason)
            command = requests.guarded(self._guards, command)
        return self._client._submit(command, kind, timeout_s)
