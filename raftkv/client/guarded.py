"""The writes of a client under guards: each is done only if every guard key still exists with the create_revision given for it.

The cluster checks the guards in the same command as the write, so there is no moment between the check and the write.
`guarded_blocking.py` is generated from this file.
"""

from typing import Awaitable, Callable

from raftkv.client import requests
from raftkv.client.lanes import Lane
from raftkv.client.results import KeyValue
from raftkv.client.verbs import AsyncWrites
from raftkv.units import Revision
from raftkv.wire.commands import RANGE, Answer, Command


class AsyncGuarded(AsyncWrites):
    """The guarded writes of an asyncio client. `guarded` adds a guard. Reads need no guard: use the client for them."""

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

    async def _in_lane(
        self, prefix: bytes, timeout_s: float, take: Callable[[Lane[Awaitable[Answer]]], Awaitable[list[KeyValue]]]
    ) -> list[KeyValue]:
        return await self._client._in_lane(prefix, timeout_s, take)

    def _submit(self, command: Command, kind: int, timeout_s: float | None) -> Awaitable[Answer]:
        if command[0] != RANGE:  # reads need no guards
            command = requests.guarded(self._guards, command)
        return self._client._submit(command, kind, timeout_s)
