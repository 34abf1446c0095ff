"""The blocking twin of guarded.py, generated from it by `make blocking-client`: do not edit."""

from typing import Callable

from raftkv.client import requests
from raftkv.client.lanes import Lane
from raftkv.client.results import KeyValue
from raftkv.client.verbs_blocking import Writes
from raftkv.units import Revision
from raftkv.wire.commands import RANGE, Answer, Command


class Guarded(Writes):
    """The guarded writes of a blocking client. `guarded` adds a guard. Reads need no guard: use the client for them."""

    def __init__(self, writes: Writes, guard: tuple[bytes, Revision]) -> None:
        self._client: Writes = writes._client if isinstance(writes, Guarded) else writes
        self._guards = (*writes._guards, guard)
        self._write_kind = writes._write_kind

    def __repr__(self) -> str:
        guards = ", ".join(f"{key.decode(errors='replace')!r} with token {token}" for key, token in self._guards)
        return f"<{type(self).__name__} by {guards}>"

    @property
    def _timeout_s(self) -> float:
        return self._client._timeout_s

    def _in_lane(
        self, prefix: bytes, timeout_s: float, take: Callable[[Lane[Answer]], list[KeyValue]]
    ) -> list[KeyValue]:
        return self._client._in_lane(prefix, timeout_s, take)

    def _submit(self, command: Command, kind: int, timeout_s: float | None) -> Answer:
        if command[0] != RANGE:  # reads need no guards
            command = requests.guarded(self._guards, command)
        return self._client._submit(command, kind, timeout_s)
