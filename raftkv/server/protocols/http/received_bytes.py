"""Counts the received HTTP/1.1 bytes that are not processed yet: partial headers, bodies and WebSocket messages."""

import asyncio
from typing import Callable

from aiohttp import web

from raftkv.errors import Overloaded
from raftkv.server.protocols.budgets.buffers import SMALL_BYTES, BufferBudget


class ReceivedBytes:
    """Counts the received bytes of one connection in the budget that all connections share."""

    __slots__ = ("_budget", "_bytes_max", "bytes", "on_refused", "refusal")

    def __init__(self, budget: BufferBudget, bytes_max: Callable[[], int]) -> None:
        """`bytes_max()` returns the size of the largest request. A connection never buffers more than that."""
        self._budget = budget
        self._bytes_max = bytes_max
        self.bytes = 0
        self.refusal: Overloaded | None = None
        # This is called if a request is refused for lack of buffer space. Only a WebSocket sets it. Other handlers just
        # see the body end early, so they call `check_received` after reading the body.
        self.on_refused: Callable[[Overloaded], None] | None = None

    def add(self, size_bytes: int) -> bool:
        """Count more received bytes against the shared budget. Returns False if the request must be refused.

        A connection that holds less than SMALL_BYTES is not refused, even if the budget is exceeded.
        """
        added_bytes = min(size_bytes, self._bytes_max() - self.bytes)
        self.bytes += added_bytes
        return self._budget.add(added_bytes) or self.bytes < SMALL_BYTES

    def excess(self) -> Overloaded:
        """The error with which to refuse the request after `add` has returned False."""
        return self._budget.refusal()

    def release(self) -> None:
        """Stop counting the bytes received so far, because they were processed."""
        self._budget.add(-self.bytes)
        self.bytes = 0

    def finish(self) -> None:
        """Release the request's bytes from the budget and clear its callback, because it has been answered."""
        self.release()
        self.on_refused = None


def received_by(request: web.BaseRequest) -> ReceivedBytes | None:
    """The counter of unprocessed received bytes for the request's connection, if it has one."""
    return getattr(request.protocol, "received", None)


async def expect_body(request: web.BaseRequest) -> None:
    """Answer `Expect: 100-continue`, for which the client waits before it sends the body."""
    if request.headers.get("Expect", "").lower() == "100-continue" and request.transport is not None:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        await asyncio.sleep(0)


def check_received(request: web.BaseRequest) -> None:
    """Raise Overloaded if the request body is cut short because the buffer budget had no room for the rest."""
    received = received_by(request)
    if received is not None and received.refusal is not None:
        raise received.refusal


def release_received(request: web.BaseRequest) -> None:
    """Stop counting the received bytes against the budget, after a streaming call has processed a message.

    The bytes of a request that is not a stream are released when it is answered.
    """
    received = received_by(request)
    if received is not None:
        received.release()
