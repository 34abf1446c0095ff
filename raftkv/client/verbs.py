"""The verbs of the asyncio client, and its guarded writes. An engine (engine.py) carries their commands.

Each verb builds a command (requests.py), awaits one answer, and gives it a name (results.py). Imports are few, and what
most programs do not use is imported by its verb: the command line waits for all of them.

docs/client.md is the page for users. `blocking/verbs.py` is generated from this file.
"""

from types import EllipsisType
from typing import (
    TYPE_CHECKING,
    Any,
    AsyncIterator,
    Awaitable,
    Callable,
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
    range_result,
    renewed_ttl,
    txn_result,
    wait_result,
)
from raftkv.client.sansio import auth_requests, requests, tracing
from raftkv.client.sansio.auth_requests import AuthStatus, Kind, Permission, Quota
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
from raftkv.errors import DeadlineExceeded, InvalidRequest, RaftKVError, Unsupported
from raftkv.wire.commands import (
    DELETE_RANGE,
    GET,
    LIMITS,
    LIMITS_SET,
    PREV_KV,
    PUT,
    RANGE,
    READ_TXN,
    SERIALIZABLE,
    Answer,
    Command,
    as_read,
)
from raftkv.wire.protocol import DEFRAGMENT, MEMBERS, MOVE_LEADER, PING, STATUS, WITH_USAGE
from raftkv.wire.users import (
    AUTH_DISABLE,
    AUTH_ENABLE,
    AUTH_LIST,
    AUTH_STATUS,
    LIST_ROLES,
    LIST_USERS,
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GET,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GET,
    USER_GRANT_ROLE,
    USER_REVOKE_ROLE,
)

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch
    from raftkv.client.engine import AsyncEngine, AsyncSubmit
    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.lanes import AsyncLane, AsyncLanes
    from raftkv.client.sansio.lease_schedule import Renewal
    from raftkv.client.sansio.txn import Txn

Default = TypeVar("Default")


class AsyncWrites:
    """The verbs that change keys: those of the asyncio client that can be guarded."""

    _options: Options
    _submit: "AsyncSubmit"
    """Sends a command, of a kind of retry.py, within a timeout in seconds (None: the client's)."""
    _write_kind: int
    _guards: tuple[tuple[bytes, Revision], ...] = ()

    async def put(
        self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, prev_kv: bool = False, timeout: float | None = None
    ) -> PutResult:
        """Write a key."""
        command = [
            PUT,
            0,
            key if type(key) is bytes else as_bytes(key),
            value if type(value) is bytes else as_bytes(value),
            lease if type(lease) is int else as_lease_id(lease or 0),
            PREV_KV if prev_kv else 0,
        ]
        answer = await self._submit(command, self._write_kind, timeout)
        # As PutResult(...), without a call in Python.
        return tuple.__new__(PutResult, (answer[1], key_value_or_none(answer[2]) if answer[2] else None))

    async def delete(self, key: Bytes, *, timeout: float | None = None) -> int:
        """Delete a key. Returns how many were deleted: 1 or 0."""
        return delete_result(await self._write(requests.delete(key), timeout)).deleted

    async def delete_prefix(self, prefix: Bytes, *, batch_keys: int = 0, timeout: float | None = None) -> int:
        """Delete all keys with a prefix, at one revision.

        Returns how many were deleted. `batch_keys`: see `delete_range`.

        Raises InvalidRequest for an empty prefix.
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
        """Delete [key, range_end) at one revision; with `prev_kv` the result holds the deleted keys and values.

        The writes of all clients wait for it, which takes seconds for a million keys. With `batch_keys`, more keys than
        that are deleted in batches, each at a revision of its own, and others are served in between. `timeout` is per
        batch then, and an error leaves the rest.
        """
        if batch_keys < 0:
            raise InvalidRequest("batch_keys must not be negative")
        start, end = as_bytes(key), as_bytes(range_end)
        deleted, prev_kvs, more = 0, list[KeyValue](), bool(batch_keys and end)
        while True:
            batch_end = end
            if more:
                command = requests.range_(start, end, limit=batch_keys, keys_only=True, counted=False)
                page = range_result(await self._read(command, False, timeout))
                more = page.more
                batch_end = page.kvs[-1].key + b"\0" if more else end
            result = delete_result(await self._write(requests.delete(start, batch_end, prev_kv), timeout))
            deleted += result.deleted
            prev_kvs += result.prev_kvs
            if not more:
                return DeleteResult(result.revision, deleted, prev_kvs)
            start = batch_end

    async def take(
        self, prefix: Bytes, limit: int = 1, *, move_to: Bytes | None = None, timeout: float | None = None
    ) -> list[KeyValue]:
        """Delete the first keys with a prefix, at most `limit` (up to 1,000), and return them.

        No other client gets the same ones.

        With `move_to`, they get this prefix instead, and are returned as they are there: without a lease, and in place
        of keys of the same name. Large values are returned in smaller numbers, so only an empty list means that no key
        is left. The takes of one prefix by one client run one after the other. Raises InvalidRequest. After an error
        without `may_have_happened`, nothing was taken.
        """
        return await self._take(requests.take(self._guards, prefix, limit, move_to), timeout, reads_first=True)

    async def _take(self, command: Command, timeout: float | None, *, reads_first: bool) -> list[KeyValue]:
        from raftkv.client.take import AsyncTake

        requests.check_number(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        lane = self._lane(command[3])
        take = AsyncTake(self._submit, lane, command, self._write_kind, timeout_s, ends_at)
        return await lane.run(lambda: take.run(reads_first=reads_first), timeout_s)

    def _lane(self, prefix: bytes) -> "AsyncLane":
        """The lane for the takes of this prefix. Raises ClientClosed."""
        raise NotImplementedError

    # Conditional writes.

    def txn(self) -> "Txn[Awaitable[TxnResult]]":
        """A transaction: `await kv.txn().if_(Value("k") == b"x").then(Put("k", "y")).else_(Get("k")).commit()`."""
        from raftkv.client.sansio.txn import Txn

        return Txn(self._commit)

    async def compare_and_set(
        self, key: Bytes, expected: Bytes | None, value: Bytes, *, timeout: float | None = None
    ) -> bool:
        """Write the key if its value is `expected` (None: if it does not exist). Returns whether it was written."""
        return bool((await self._write(requests.compare_and_set(key, expected, value), timeout))[2])

    async def put_if_absent(self, key: Bytes, value: Bytes, *, timeout: float | None = None) -> bool:
        """Write the key if it does not exist. Returns whether it was written."""
        return await self.compare_and_set(key, None, value, timeout=timeout)

    async def increment(self, key: Bytes, delta: int = 1, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """Add to a decimal number; a missing key counts as 0. Returns the new number. Raises NotANumber.

        `lease` is attached to the key if this call creates it; an existing key keeps its lease.
        """
        return int((await self._write(requests.increment(key, delta, lease), timeout))[2])

    async def append(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """Append to a value; a missing key counts as empty.

        Returns the new length in bytes. `lease` as for `increment`.
        """
        return int((await self._write(requests.append(key, value, lease), timeout))[2])

    def guarded(self, key: Bytes, create_revision: Revision) -> "AsyncGuarded":
        """These writes, each done only if `key` still exists with this create_revision.

        The pair is a fencing token: a client that has lost a lock can no longer write, however late it notices the
        loss. A refused write raises FencingTokenStale and has changed nothing. With several guards, all have to hold.
        """
        return AsyncGuarded(self, (as_bytes(key), create_revision))

    @property
    def _timeout_s(self) -> float:
        """The deadline of calls without a `timeout`."""
        return self._options.timeout_s

    @property
    def _user_name(self) -> str:
        """The user of the login, or else of the certificate; "" without both."""
        options = self._options
        return options.user or ("" if options.tls is None else options.tls.common_name())

    def _write(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, self._write_kind, timeout)

    def _read(self, command: Command, stale: bool, timeout: float | None) -> Awaitable[Answer]:
        return self._submit(command, STALE_READ if stale else READ, timeout)

    async def _commit(self, command: Command, timeout: float | None) -> TxnResult:
        # Only a write can be guarded. Most transactions need no closer look.
        if not self._guards and not any(operation[0] in (PUT, DELETE_RANGE) for operation in command[3]):
            command = as_read(command)
        kind = READ if command[0] == READ_TXN else self._write_kind
        if tracing.tracer is None:
            return txn_result(await self._submit(command, kind, timeout))
        with tracing.tracer.call("txn"):
            return txn_result(await self._submit(command, kind, timeout))


class AsyncGuarded(AsyncWrites):
    """The guarded writes of an asyncio client. `guarded` adds a guard. Reads need no guard: use the client for them.

    A write is done only if every guard key still exists with the create_revision given for it. The cluster checks the
    guards in the same command as the write, so there is no moment between the check and the write.
    """

    def __init__(self, writes: AsyncWrites, guard: tuple[bytes, Revision]) -> None:
        self._client: AsyncWrites = writes._client if isinstance(writes, AsyncGuarded) else writes
        self._guards = (*writes._guards, guard)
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
            command = requests.guarded(self._guards, command)
        return self._client._submit(command, kind, timeout_s)


class AsyncVerbs(AsyncWrites):
    """Every verb of the asyncio client, on an engine."""

    def _use_engine(self, engine: "AsyncEngine[AsyncWatch]") -> None:
        """Send everything through this engine from now on. All state that depends on the engine is set here."""
        self._kv_engine = engine
        self._options = engine.options
        self._submit = self._first_submit
        self._write_kind = WRITE if engine.options.session else WRITE_WITHOUT_SESSION
        self._idle_leases: dict[tuple[int, float, str], list[Renewal]] = {}
        """By the number of forks, the TTL and the lock: see kept_lease.py."""
        self._lanes: dict[int, AsyncLanes] = {}
        """By the number of forks, because a thread of the parent may have held one."""

    def _first_submit(self, command: Command, kind: int, timeout_s: float | None) -> Awaitable[Answer]:
        """Replaces itself by the engine's function, so that later calls take no detour."""
        self._submit = self._kv_engine.bind()
        return self._submit(command, kind, timeout_s)

    def _lane(self, prefix: bytes) -> "AsyncLane":
        from raftkv.client.lanes import AsyncLanes

        self._kv_engine.bind()  # a take that cannot be sent must not wait for its lane first
        return self._lanes.setdefault(fork.generation, AsyncLanes(self._kv_engine.new_session)).of(prefix)

    @property
    def _was_reached(self) -> bool:
        """Whether the cluster has ever answered this client."""
        return self._kv_engine.cluster_view.was_reached

    @property
    def _finds_changes_quickly(self) -> bool:
        """Whether a range with `min_mod` costs only what has changed. etcd and older members read all of its keys."""
        return self._kv_engine.cluster_view.are_members_since((0, 3, 2))

    def _check_loop(self) -> None:
        """Raise InvalidRequest where this client cannot be used: in another event loop than its own."""
        self._kv_engine.check_loop()

    def _idle_lease_ids(self) -> list[int]:
        """The idle leases of this process, for `close` to revoke."""
        by_kind = [*self._idle_leases.items()]  # other threads may change it
        return [each.lease_id for kind, idle in by_kind if kind[0] == fork.generation for each in idle]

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
        """The value of a key, or `default` when the key does not exist. Linearizable unless `stale`."""
        command = [GET, SERIALIZABLE if stale else 0, key if type(key) is bytes else as_bytes(key)]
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
        """As `get`, with the value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        value = await self.get(key, stale=stale, timeout=timeout)
        return default if value is None else value.decode()

    async def get_kv(self, key: Bytes, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None:
        """A key with its revisions, version and lease; None when it does not exist."""
        answer = await self._read(requests.get(key, stale), stale, timeout)
        return key_value_or_none(answer[2])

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
        """The keys of [key, range_end) or with `prefix`, at one revision (default: the current one), at most `limit`
        (0: all).

        `counted=False`: keys behind `limit` are not counted, so the result's `count` says nothing about them.
        Raises Compacted when `revision` is compacted, FutureRevision when it is not reached yet, InvalidRequest for bad
        arguments.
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
        """All keys with a prefix, in order, at one revision."""
        return (await self._range(requests.range_(prefix=prefix, stale=stale, counted=False), stale, timeout)).kvs

    async def scan(
        self, prefix: Bytes = b"", *, page_keys: int = PAGE_KEYS, stale: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys with a prefix, page by page, all at the revision of the first page.

        `timeout` is per page. Raises Compacted when the revision is compacted during a long scan: start again.
        """
        pager = Pager(requests.range_(prefix=prefix, stale=stale, counted=False), page_keys)
        while pager.command is not None:
            for kv in pager.feed(await self._read(pager.command, stale, timeout)):
                yield kv

    async def count(self, prefix: Bytes = b"", *, stale: bool = False, timeout: float | None = None) -> int:
        """The number of keys with a prefix."""
        command = requests.range_(prefix=prefix, count_only=True, stale=stale)
        return (await self._range(command, stale, timeout)).count

    async def compact(self, revision: Revision, *, timeout: float | None = None) -> Revision:
        """Delete the history before `revision`; reads and watches from it on still work. Returns the store's revision.

        The cluster also compacts by itself. Raises Compacted when this revision is compacted already, FutureRevision
        when it is not reached yet.
        """
        return int((await self._write(requests.compact(revision), timeout))[1])

    async def limits(self, *, timeout: float | None = None) -> dict[str, int]:
        """The limits of the cluster by name, such as `txn_operations_max`. Sizes are bytes, times milliseconds.

        Raises Unsupported on etcd, and if the member is older than version 0.3.2.
        """
        return dict((await self._limits_request([LIMITS, 0], READ, timeout))[2])

    async def limits_set(self, limits: Mapping[str, int], *, timeout: float | None = None) -> None:
        """Change limits of the running cluster, all or none: `limits_set({"txn_operations_max": 1000})`.

        `limits` has the names and units of `limits()`. It needs the role root. Members older than version 0.3.2 cannot
        open the store afterwards. Raises InvalidRequest for a name or value that is not accepted, Unsupported on etcd
        and while a member is older, OutcomeUnknown if the answer was lost: then call it again.
        """
        # Without a session, because it must also work when `sessions_max` is reached.
        await self._limits_request([LIMITS_SET, 0, dict(limits)], WRITE_WITHOUT_SESSION, timeout)

    async def _limits_request(self, command: Command, kind: int, timeout: float | None) -> Answer:
        try:
            return await self._submit(command, kind, timeout)
        except (Unsupported, InvalidRequest) as error:
            if not error.message.startswith(f"operation {command[0]} is not known"):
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
        """Every change of a key, of [key, range_end) or of a prefix, in order, each once, from `start_revision` on (0:
        from now).

        When its member fails, the watch continues on another one without gap or duplicate. Iterate over it for events,
        over `batches()` for whole revisions. `timeout` (seconds) limits only its start. After `reconnect_timeout`
        seconds without a member that serves it, the watch raises the last error (None: no limit). `patience` is the
        older name of `reconnect_timeout`. Raises WatchCompacted when the next events are compacted: read the keys
        again, then watch from the revision of that read.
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
        """Wait until a key exists, is deleted, was written after revision `after` ("changed"), or either ("differs").

        Returns the key at that revision, or None if it is deleted.

        This is one request: the member answers when the condition holds. Raises DeadlineExceeded when it does not
        within `timeout`.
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
        """As `wait`, for all of several keys at one revision, or (`any`) for the first of them."""
        command = requests.wait(keys, until, any, after)
        try:
            return wait_result(await self._wait(command, timeout))
        except DeadlineExceeded as error:
            raise requests.wait_timeout_error(error, keys, until) from None

    async def wait_prefix(self, prefix: Bytes, *, after: Revision = 0, timeout: float | None = None) -> KeyValue:
        """Wait until there is a key with a prefix that was written after revision `after` (0: any key).

        Returns that key.

        Raises DeadlineExceeded when there is none within `timeout`.
        """
        requests.check_number(timeout)
        timeout_s = self._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        page = range_result(await self._read(requests.first_written(prefix, after), False, timeout))
        if page.kvs:
            return page.kvs[0]
        watch = self.watch(prefix=prefix, start_revision=max(after, page.revision) + 1, only="put", timeout=timeout)
        try:
            event = await watch.poll(ends_at - monotonic())
        finally:
            await watch.close()
        if event is None:
            raise DeadlineExceeded(f"no key below {as_bytes(prefix)!r} was written within {timeout_s:.3g} s")
        return event.kv

    # Leases.

    def lease(self, ttl: float, *, timeout: float | None = None, shared_id: int = 0) -> "AsyncKeptLease":
        """A lease that lives as long as its block, however long that is: `async with kv.lease(10) as lease:`.

        It is granted on entry, renewed in the background, and revoked on exit, which deletes its keys. `lease.lost` is
        set when it has or may have expired; `lease.valid_for` is the number of seconds for which it is certain to live.
        `ttl`: seconds until it expires if this process fails. `timeout`: the deadline of the grant. `shared_id`: the id
        of a lease that several clients keep alive together. The first one grants it; it expires `ttl` seconds after the
        last one has stopped.
        """
        from raftkv.client.kept_lease import AsyncKeptLease

        requests.check_number(ttl, "ttl")
        requests.check_number(timeout)
        return AsyncKeptLease(self, self._kv_engine.lease_renewer, ttl, timeout, shared_id)

    async def lease_grant(self, ttl: float, *, lease_id: int = 0, timeout: float | None = None) -> GrantedLease:
        """Grant a lease that expires after `ttl` seconds unless it is kept alive. Its keys are deleted when it expires.

        A `ttl` below the cluster's minimum (2 s by default) is raised to it, see the result. `lease_id` 0: the cluster
        chooses one. Raises LeaseExists, TooManyLeases, LeaseTtlTooLarge, or InvalidRequest for 0 or less.
        """
        return granted_lease(await self._write(requests.lease_grant(ttl, lease_id), timeout))

    async def lease_revoke(self, lease_id: LeaseId, *, timeout: float | None = None) -> int:
        """End a lease and delete its keys, at one revision.

        Returns the number of deleted keys. Raises LeaseNotFound.
        """
        return int((await self._write(requests.lease_revoke(lease_id), timeout))[2])

    async def lease_keep_alive_once(self, lease_id: LeaseId, *, timeout: float | None = None) -> float:
        """Renew a lease. Returns its TTL in seconds, counted from before this call. Raises LeaseNotFound."""
        return renewed_ttl(await self._ask_leader(requests.keep_alive([lease_id]), timeout), as_lease_id(lease_id))

    async def lease_ttl(self, lease_id: LeaseId, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo:
        """The remaining time of a lease, and with `keys` the keys attached to it. Raises LeaseNotFound."""
        return lease_info(await self._ask_leader(requests.lease_ttl(lease_id, keys), timeout), as_lease_id(lease_id))

    async def leases(self, *, timeout: float | None = None) -> list[int]:
        """The ids of all leases, in order."""
        return sorted((await self._read(requests.leases(), False, timeout))[2])

    # The cluster.

    async def status(self, *, timeout: float | None = None) -> list[dict[str, Any]]:
        """The status of every member, from the member itself; `role` is "unreachable" and `errors` says why for those
        that do not answer.

        Never raises for a member that is down. Keys: name, id, endpoint, role, term, leader, commit_index,
        applied_index, revision, db_size_bytes, version, errors.
        """
        from raftkv.client.sansio.status_collector import StatusCollector

        requests.check_number(timeout)  # an InvalidRequest of a member would be part of its status
        collector = StatusCollector(self._kv_engine.cluster_view)
        while addresses := collector.next_addresses():
            for address, reply in zip(addresses, await self._kv_engine.ask_status(addresses, timeout), strict=True):
                collector.add(address, reply)
        return collector.rows()

    async def ping(self, *, timeout: float | None = None) -> float:
        """The round trip to a member in seconds, including the time to connect when there was no connection."""
        started_at = monotonic()
        await self._read([PING], True, timeout)
        return monotonic() - started_at

    async def members(self, *, timeout: float | None = None) -> list[Member]:
        """The members of the cluster, as any one of them knows them."""
        answer = await self._read([MEMBERS], True, timeout)
        return [member(mapping) for mapping in answer[1]]

    async def member_add(
        self, name: str, peer_address: str, *, learner: bool = False, timeout: float | None = None
    ) -> int:
        """Add a member and return its id; then start it as `name` with `--join`. It gets a vote once it has caught up,
        unless it is to stay a `learner`. Raises MembershipRefused, MembershipBusy.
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
        """Promote learners to voters, demote voters to learners, and remove members, by name and all in one change.
        `force`: even if the reachable members are no quorum afterwards. Raises MembershipRefused, MembershipBusy.
        """
        command = requests.change_members((), promote, demote, remove, force)
        await self._control(command, timeout)

    async def member_promote(self, *names: str, timeout: float | None = None) -> None:
        """Promote learners to voters. Raises MembershipRefused, which says how far a learner is behind."""
        await self.member_change(promote=names, timeout=timeout)

    async def member_remove(self, *names: str, force: bool = False, timeout: float | None = None) -> None:
        """Remove members for good: they stop. A leader transfers leadership first. Raises MembershipRefused."""
        await self.member_change(remove=names, force=force, timeout=timeout)

    async def move_leader(self, name: str = "", *, timeout: float | None = None) -> Mapping[str, Any]:
        """Transfer leadership to a member ("": the most suitable one).

        Returns the new leader {id, name, address}. Raises TransferRefused.
        """
        answer = await self._control([MOVE_LEADER, name], timeout)
        return cast(Mapping[str, Any], answer[1]["leader"])

    async def defragment(self, address: str, *, timeout: float | None = None) -> Mapping[str, Any]:
        """Have the member at `address` rewrite its database file without free pages, while it serves.

        Simultaneous calls share one run.

        Returns before_bytes, after_bytes and seconds. `timeout` is an hour by default. Raises NoSpace when a second
        copy does not fit on the disk, Overloaded when writes are faster than the copy or a snapshot is being installed;
        then the database file is unchanged.
        """
        answer = await self._kv_engine.ask(address, [DEFRAGMENT], DEFRAGMENT_TIMEOUT_S if timeout is None else timeout)
        return cast(Mapping[str, Any], answer[1])

    async def usage(self, address: str, *, timeout: float | None = None) -> Mapping[str, Any]:
        """Which prefixes use the space of the member at `address`, and who has written the most in the last minutes.

        Returns `prefixes` (prefix, keys, live_bytes, history_bytes; the prefix None is all others) and `writers` (user,
        address, bytes_per_s, writes_per_s), the largest first. `age_s` is the age of the count, and `is_complete` is
        False while the first one runs. `is_restricted`: the user lacks the role root, and gets only the prefixes that
        it may read and its own writes. `timeout` is in seconds. Raises Unsupported on etcd, in `raftkv.testing`, and
        for a member that is older than 0.3.2 or has no store.
        """
        status = (await self._kv_engine.ask(address, [STATUS, WITH_USAGE], timeout))[1]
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
        timeout: float | None = None,
    ) -> Mapping[str, Any]:
        """Fetch all data from the first endpoint whose member is current, and pass it to `write` piece by piece.

        Together the pieces are a file for `raftkv snapshot restore`. `write` must take each piece whole; with asyncio,
        it and the other functions may be `async`.

        A quorum confirms that the member has every write that was acknowledged before the call. `stale`: for
        emergencies, ask no quorum, and take what the most advanced of the endpoints has. `restart()` discards what
        `write` has got; with it, a download that fails begins again at the next endpoint.
        `progress(step, done_bytes, total_bytes)` is called during the steps "copy" (on the member) and "download".
        `timeout` (seconds) limits the search for a member; copy and download take as long as they make progress.

        Returns revision, index, size_bytes, checksum (CRC-32 of all of it), cluster_id, cluster_name, endpoint and
        stale. Raises NoQuorum, NotLeader or Unreachable if no member is current, DeadlineExceeded if it is stuck,
        NoSpace if it has no room for the copy, and Corruption if size or checksum do not match.
        """
        from raftkv.client.backup import AsyncDownload, is_of_another_cluster, two_clusters_error

        requests.check_number(timeout)
        addresses = list(self._kv_engine.cluster_view.endpoints)
        if stale and len(addresses) > 1:
            replies = list(zip(addresses, await self._kv_engine.ask_status(addresses, timeout), strict=True))
            for _, row in replies:
                if isinstance(row, RaftKVError) and is_of_another_cluster(row):
                    raise two_clusters_error(row.message)
            applied = {at: 0 if isinstance(row, RaftKVError) else row.get("applied_index", 0) for at, row in replies}
            addresses.sort(key=applied.__getitem__, reverse=True)
        timeout_s = self._options.timeout_s if timeout is None else timeout
        download = AsyncDownload(self._kv_engine.ask, write, restart, progress, stale=bool(stale), timeout_s=timeout_s)
        return await download.run(addresses)

    # Users and roles: docs/auth.md.

    async def auth_enable(self, *, timeout: float | None = None) -> None:
        """Require a login for everything from now on. Raises RootUserMissing, RootRoleMissing, InsecurePeers."""
        await self._write([AUTH_ENABLE, 0], timeout)

    async def auth_disable(self, *, timeout: float | None = None) -> None:
        """Permit everything without a login. Ends all logins."""
        await self._write([AUTH_DISABLE, 0], timeout)

    async def auth_status(self, *, timeout: float | None = None) -> AuthStatus:
        """Whether a login is required, and the revision of users and roles."""
        return auth_requests.auth_status(await self._read([AUTH_STATUS, 0], False, timeout))

    async def user_add(self, name: str, password: str | None, *, timeout: float | None = None) -> None:
        """Add a user; `password` None: one that can never have a password.

        Only a hash of the password leaves this process. Raises UserExists.
        """
        password_hash = None if password is None else await self._kv_engine.hash(password)
        await self._write(auth_requests.user_add(name, password_hash), timeout)

    async def user_delete(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a user and end its logins. Raises UserNotFound."""
        await self._write([USER_DELETE, 0, name], timeout)

    async def user_change_password(self, name: str, password: str, *, timeout: float | None = None) -> None:
        """Change a user's password and end its logins. Raises UserNotFound."""
        await self._write([USER_CHANGE_PASSWORD, 0, name, await self._kv_engine.hash(password)], timeout)

    async def user_get(self, name: str, *, timeout: float | None = None) -> list[str]:
        """The roles of a user. Raises UserNotFound."""
        return list((await self._read([USER_GET, 0, name], False, timeout))[2])

    async def user_list(self, *, timeout: float | None = None) -> list[str]:
        """The names of all users."""
        return list((await self._read([AUTH_LIST, 0, LIST_USERS], False, timeout))[2])

    async def user_grant_role(self, user: str, role: str, *, timeout: float | None = None) -> None:
        """Give a user a role. Raises UserNotFound, RoleNotFound."""
        await self._write([USER_GRANT_ROLE, 0, user, role], timeout)

    async def user_revoke_role(self, user: str, role: str, *, timeout: float | None = None) -> None:
        """Take a role from a user. Raises UserNotFound, RoleNotGranted."""
        await self._write([USER_REVOKE_ROLE, 0, user, role], timeout)

    async def role_add(self, role: str, *, timeout: float | None = None) -> None:
        """Add a role, which permits nothing yet. Raises RoleExists."""
        await self._write([ROLE_ADD, 0, role], timeout)

    async def role_delete(self, role: str, *, timeout: float | None = None) -> None:
        """Delete a role and take it from all users. Raises RoleNotFound."""
        await self._write([ROLE_DELETE, 0, role], timeout)

    async def role_get(self, role: str, *, timeout: float | None = None) -> list[Permission]:
        """The permissions of a role. Raises RoleNotFound."""
        return auth_requests.permissions(await self._read([ROLE_GET, 0, role], False, timeout))

    async def role_list(self, *, timeout: float | None = None) -> list[str]:
        """The names of all roles."""
        return list((await self._read([AUTH_LIST, 0, LIST_ROLES], False, timeout))[2])

    async def role_grant_permission(
        self,
        role: str,
        kind: Kind,
        key: Bytes | None = None,
        range_end: Bytes | None = None,
        *,
        prefix: Bytes | None = None,
        timeout: float | None = None,
    ) -> None:
        """Permit `kind` on a key, on [key, range_end) or on a prefix. This replaces the kind granted for the same
        range. Raises RoleNotFound, InvalidRequest.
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
        """Revoke the permission that was granted for exactly this range. Raises RoleNotFound, PermissionNotGranted."""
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
        """Set quotas of a role. None removes a quota; one that is not named stays as it is.

        `bytes`: of the keys in the ranges that the role may write; each counts 256 bytes, three times its length, and
        its value. `leases`, `pool_requests`: how many its users may have together. Above a quota they get NoSpace,
        TooManyLeases or TooManyPoolRequests. Raises RoleNotFound, InvalidRequest, or Unsupported on etcd and while a
        member is older than version 0.3.2.
        """
        command = auth_requests.set_quota(role, bytes=bytes, leases=leases, pool_requests=pool_requests)
        try:
            await self._write(command, timeout)
        except Unsupported as error:
            if not error.message.startswith(f"operation {command[0]} is not known"):  # as older members answer
                raise
            text = "quotas need version 0.3.2 on every member: upgrade first"
            raise Unsupported(text, details={"version": "0.3.2"}) from None

    async def role_quotas(self, role: str, *, timeout: float | None = None) -> dict[str, Quota]:
        """The quotas that a role has, with their use: "bytes", "leases" and "pool_requests". Raises RoleNotFound."""
        return auth_requests.quotas(await self._read([ROLE_GET, 0, role], False, timeout))

    # Commands by kind.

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
