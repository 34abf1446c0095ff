"""The body of a large HTTP response. It is written in pieces, each after the client has read the previous one."""

from collections import deque
from typing import Final, Sequence

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.payload import Payload

from raftkv.common.limits import KIB
from raftkv.server.protocols.budgets.answers import AnswerBudget, AnswerHolder

PIECE_BYTES: Final = 256 * KIB


class LargeBody(Payload, AnswerHolder):
    """An HTTP response body that consists of several byte strings. Each is freed once it has been written."""

    def __init__(self, parts: Sequence[bytes], request: web.BaseRequest, budget: AnswerBudget) -> None:
        super().__init__(None, content_type="application/json")
        self._parts = deque(parts)
        self._size = self._left_bytes = sum(map(len, parts))
        self._request = request
        budget.hold(self, self._size)

    async def write(self, writer: AbstractStreamWriter) -> None:
        while self._parts:
            part = memoryview(self._parts.popleft())
            for start in range(0, len(part), PIECE_BYTES):
                piece = part[start : start + PIECE_BYTES]
                await writer.write(piece)
                self._left_bytes -= len(piece)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return b"".join(self._parts).decode(encoding, errors)

    @property
    def unread_bytes(self) -> int:
        return self._left_bytes

    def end_unread(self) -> None:
        if self._request.transport is not None:
            self._request.transport.abort()
