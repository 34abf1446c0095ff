"""What recipes need from a client. The asyncio client has it, and adapter.py provides it for the blocking client.

client/verbs/ documents each method. A recipe that needs another one adds it here and to SyncAdapter.
"""

from types import TracebackType
from typing import TYPE_CHECKING, AsyncIterator, Awaitable, Literal, Protocol, Self, Sequence

from raftkv.client.results import GrantedLease, KeyValue, LeaseInfo, PutResult, RangeResult, TxnResult, WaitResult
from raftkv.client.sansio.auth_requests import AuthStatus, Permission
from raftkv.client.sansio.requests import Bytes, LeaseId, SortBy, Until
from raftkv.client.sansio.txn import Txn
from raftkv.common.units import Revision
from raftkv.wire.commands import Answer, Command

if TYPE_CHECKING:
    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.sansio.watch_state import Event, WatchBatch


class Watching(Protocol):
    """A watch."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> None: ...

    def __aiter__(self) -> "AsyncIterator[Event]": ...

    @property
    def next_revision(self) -> Revision: ...

    async def poll(self, timeout: float) -> "Event | None": ...

    def batches(self) -> "AsyncIterator[WatchBatch]": ...


class WriteOperations(Protocol):
    """What a client has in common with the result of its method `guarded`."""

    async def put(
        self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, prev_kv: bool = False, timeout: float | None = None
    ) -> PutResult: ...

    async def delete(self, key: Bytes, *, timeout: float | None = None) -> int: ...

    async def delete_prefix(self, prefix: Bytes, *, batch_keys: int = 0, timeout: float | None = None) -> int: ...

    def txn(self) -> "Txn[Awaitable[TxnResult]]": ...

    async def put_if_absent(self, key: Bytes, value: Bytes, *, timeout: float | None = None) -> bool: ...

    async def increment(
        self, key: Bytes, delta: int = 1, *, lease: LeaseId = 0, timeout: float | None = None
    ) -> int: ...

    async def append(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, timeout: float | None = None) -> int: ...

    def guarded(self, key: Bytes, create_revision: Revision) -> "WriteOperations": ...

    @property
    def _timeout_s(self) -> float: ...

    @property
    def _user_name(self) -> str: ...

    def _write(self, command: Command, timeout: float | None) -> Awaitable[Answer]: ...

    def _read(self, command: Command, stale: bool, timeout: float | None) -> Awaitable[Answer]: ...

    async def _commit(self, command: Command, timeout: float | None) -> TxnResult: ...


class ClientOperations(WriteOperations, Protocol):
    """A client. Wrap the result of `lease` in a LeaseHandle, because that of the blocking client blocks."""

    @property
    def _is_closed(self) -> bool: ...

    @property
    def _was_reached(self) -> bool: ...

    @property
    def _finds_changes_quickly(self) -> bool: ...

    def _check_loop(self) -> None: ...

    async def get(self, key: Bytes, *, stale: bool = False, timeout: float | None = None) -> bytes | None: ...

    async def get_kv(self, key: Bytes, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None: ...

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
    ) -> RangeResult: ...

    async def get_prefix(
        self, prefix: Bytes, *, stale: bool = False, timeout: float | None = None
    ) -> list[KeyValue]: ...

    async def count(self, prefix: Bytes = b"", *, stale: bool = False, timeout: float | None = None) -> int: ...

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
    ) -> Watching: ...

    async def _wait_for(
        self,
        keys: Sequence[Bytes],
        *,
        until: Until = "exists",
        any: bool = False,
        after: Revision = 0,
        timeout: float | None,
    ) -> WaitResult: ...

    def lease(self, ttl: float, *, timeout: float | None = None, shared_id: int = 0) -> "AsyncKeptLease": ...

    async def lease_grant(self, ttl: float, *, lease_id: int = 0, timeout: float | None = None) -> GrantedLease: ...

    async def lease_revoke(self, lease_id: LeaseId, *, timeout: float | None = None) -> int: ...

    async def lease_keep_alive_once(self, lease_id: LeaseId, *, timeout: float | None = None) -> float: ...

    async def lease_ttl(self, lease_id: LeaseId, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo: ...

    async def ping(self, *, timeout: float | None = None) -> float: ...

    async def auth_status(self, *, timeout: float | None = None) -> AuthStatus: ...

    async def user_get(self, name: str, *, timeout: float | None = None) -> list[str]: ...

    async def role_get(self, role: str, *, timeout: float | None = None) -> list[Permission]: ...

    def _wait(self, command: Command, timeout: float | None) -> Awaitable[Answer]: ...
