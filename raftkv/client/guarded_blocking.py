"""The blocking twin of guarded.py, generated from it by `make blocking-client`: do not edit."""

from typing import TYPE_CHECKING, Callable

from raftkv.client import requests
from raftkv.client.requests import Bytes, LeaseId
from raftkv.client.results import DeleteResult, PutResult, TxnResult, delete_result, put_result, txn_result
from raftkv.units import Revision
from raftkv.wire.commands import Answer, Command

if TYPE_CHECKING:
    from raftkv.client.txn import Txn


class Guarded:
    """The guarded writes of a blocking client. `guarded` adds a guard. Reads need no guard: use the client for them."""

    def __init__(self, write: Callable[[Command, float | None], Answer], guards: list[tuple[bytes, Revision]]) -> None:
        self._send = write
        self._guards = guards

    def __repr__(self) -> str:
        guards = ", ".join(f"{key.decode(errors='replace')!r} with token {token}" for key, token in self._guards)
        return f"<{type(self).__name__} by {guards}>"

    def guarded(self, key: Bytes, create_revision: Revision) -> "Guarded":
        """These writes with one more guard: all of them have to hold."""
        return Guarded(self._send, [*self._guards, (requests.as_bytes(key), create_revision)])

    def _write(self, command: Command, timeout: float | None) -> Answer:
        return self._send(requests.guarded(self._guards, command), timeout)

    def put(
        self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, prev_kv: bool = False, timeout: float | None = None
    ) -> PutResult:
        """As the client's method."""
        return put_result(self._write(requests.put(key, value, lease, prev_kv), timeout))

    def delete(self, key: Bytes, *, timeout: float | None = None) -> int:
        """As the client's method."""
        return delete_result(self._write(requests.delete(key), timeout)).deleted

    def delete_prefix(self, prefix: Bytes, *, timeout: float | None = None) -> int:
        """As the client's method."""
        requests.check_prefix(prefix)
        return delete_result(self._write(requests.delete_prefix(prefix), timeout)).deleted

    def delete_range(
        self, key: Bytes, range_end: Bytes, *, prev_kv: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """As the client's method."""
        return delete_result(self._write(requests.delete(key, range_end, prev_kv), timeout))

    def txn(self) -> "Txn[TxnResult]":
        """As the client's method; the guards hold for both branches."""
        from raftkv.client.txn import Txn

        return Txn(self._commit)

    def compare_and_set(
        self, key: Bytes, expected: Bytes | None, value: Bytes, *, timeout: float | None = None
    ) -> bool:
        """As the client's method."""
        return bool(self._write(requests.compare_and_set(key, expected, value), timeout)[2])

    def put_if_absent(self, key: Bytes, value: Bytes, *, timeout: float | None = None) -> bool:
        """As the client's method."""
        return self.compare_and_set(key, None, value, timeout=timeout)

    def increment(self, key: Bytes, delta: int = 1, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """As the client's method."""
        return int(self._write(requests.increment(key, delta, lease), timeout)[2])

    def append(self, key: Bytes, value: Bytes, *, lease: LeaseId = 0, timeout: float | None = None) -> int:
        """As the client's method."""
        return int(self._write(requests.append(key, value, lease), timeout)[2])

    def _commit(self, command: Command, timeout: float | None) -> TxnResult:
        return txn_result(self._write(command, timeout))
