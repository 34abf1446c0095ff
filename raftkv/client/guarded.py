"""The writes of a client under guards: each is done only if every guard key still exists with the create_revision given for it.

Requests and results are the client's (requests.py, results.py). The cluster checks the guards in the same command as the write, so
there is no moment between the check and the write. `guarded_blocking.py` is generated from this file.
"""

from time import monotonic
from typing import TYPE_CHECKING, Awaitable, Final, cast

from raftkv.client import requests
from raftkv.client.requests import Bytes, LeaseId
from raftkv.client.results import (
    DeleteResult,
    KeyValue,
    PutResult,
    RangeResult,
    TxnResult,
    delete_result,
    put_result,
    txn_result,
)
from raftkv.errors import DeadlineExceeded, Unsupported
from raftkv.units import Revision
from raftkv.wire.commands import Answer, Command

if TYPE_CHECKING:
    from raftkv.client.txn import Txn
    from raftkv.client.verbs import AsyncVerbs

TAKEN_KEYS_MAX: Final = 32  # by one transaction, with three of its 128 operations for each
TAKEN_BYTES_MAX: Final = 256 * 1024


class AsyncGuarded:
    """The guarded writes of an asyncio client. `guarded` adds a guard. Reads need no guard: use the client for them."""

    def __init__(self, client: "AsyncVerbs", guards: list[tuple[bytes, Revision]]) -> None:
        self._client = client
        self._guards = guards

    def __repr__(self) -> str:
        guards = ", ".join(f"{key.decode(errors='replace')!r} with token {token}" for key, token in self._guards)
        return f"<{type(self).__name__} by {guards}>"

    def guarded(self, key: Bytes, create_revision: Revision) -> "AsyncGuarded":
        """These writes with one more guard: all of them have to hold."""
        return AsyncGuarded(self._client, [*self._guards, (requests.as_bytes(key), create_revision)])

    def _write(self, command: Command, timeout: float | None) -> Awaitable[Answer]:
        return self._client._write(requests.guarded(self._guards, command) if self._guards else command, timeout)

    async def put(
        self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, prev_kv: bool = False, timeout: float | None = None
    ) -> PutResult:
        """As the client's method."""
        return put_result(await self._write(requests.put(key, value, lease, prev_kv), timeout))

    async def delete(self, key: Bytes, *, timeout: float | None = None) -> int:
        """As the client's method."""
        return delete_result(await self._write(requests.delete(key), timeout)).deleted

    async def delete_prefix(self, prefix: Bytes, *, timeout: float | None = None) -> int:
        """As the client's method."""
        requests.check_prefix(prefix)
        return delete_result(await self._write(requests.delete_prefix(prefix), timeout)).deleted

    async def delete_range(
        self, key: Bytes, range_end: Bytes, *, prev_kv: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """As the client's method."""
        return delete_result(await self._write(requests.delete(key, range_end, prev_kv), timeout))

    def txn(self) -> "Txn[Awaitable[TxnResult]]":
        """As the client's method; the guards hold for both branches."""
        from raftkv.client.txn import Txn

        return Txn(self._commit)

    async def compare_and_set(
        self, key: Bytes, expected: Bytes | None, value: Bytes, *, timeout: float | None = None
    ) -> bool:
        """As the client's method."""
        return bool((await self._write(requests.compare_and_set(key, expected, value), timeout))[2])

    async def put_if_absent(self, key: Bytes, value: Bytes, *, timeout: float | None = None) -> bool:
        """As the client's method."""
        return await self.compare_and_set(key, None, value, timeout=timeout)

    async def increment(self, key: Bytes, delta: int = 1, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """As the client's method."""
        return int((await self._write(requests.increment(key, delta, lease), timeout))[2])

    async def append(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """As the client's method."""
        return int((await self._write(requests.append(key, value, lease), timeout))[2])

    async def take(
        self, prefix: Bytes, limit: int = 1, *, move_to: Bytes | None = None, timeout: float | None = None
    ) -> list[KeyValue]:
        """As the client's method."""
        command = requests.take(self._guards, prefix, limit, move_to)
        try:
            return [KeyValue(*items) for items in (await self._client._write(command, timeout))[2]]
        except Unsupported:  # by etcd, and until all members have version 0.3
            start, limit, new_prefix = command[3:]
        return await self._take_by_txn(start, min(limit, TAKEN_KEYS_MAX), new_prefix, timeout)

    async def _take_by_txn(self, prefix: bytes, limit: int, new_prefix: bytes, timeout: float | None) -> list[KeyValue]:
        """Read the first keys, and take them unless one has changed meanwhile."""
        from raftkv.client.txn import Delete, Get, ModRevision, Put

        timeout_s = self._client._timeout_s if timeout is None else timeout
        ends_at = monotonic() + timeout_s
        while (left_s := ends_at - monotonic()) > 0:
            page = await self._client.range(prefix=prefix, limit=limit, counted=False, timeout=left_s)
            txn, pairs, size = self.txn(), list[KeyValue](), 0
            for pair in page.kvs:
                size += len(pair.key) + len(pair.value)
                if pairs and size > TAKEN_BYTES_MAX:
                    break
                pairs.append(pair)
                txn.if_(ModRevision(pair.key) == pair.mod_revision).then(Delete(pair.key))
                if new_prefix:
                    new_key = new_prefix + pair.key[len(prefix) :]
                    txn.then(Put(new_key, pair.value), Get(new_key))
            if not pairs and not self._guards:
                return []
            result = await txn.commit(timeout=max(ends_at - monotonic(), timeout_s / 4))
            if result.succeeded:
                return [cast(RangeResult, got).kvs[0] for got in result.responses[2::3]] if new_prefix else pairs
        raise DeadlineExceeded(f"nothing was taken within {timeout_s:.3g} s: other clients were faster each time")

    async def _commit(self, command: Command, timeout: float | None) -> TxnResult:
        return txn_result(await self._write(command, timeout))
