"""Counts what a client has sent over HTTP/1.1 until it is used: unfinished heads, bodies and WebSocket messages."""

from typing import Callable

from aiohttp import web

from raftkv.errors import Overloaded
from raftkv.server.protocols.budgets.buffers import SMALL_BYTES, BufferBudget


class ReceivedBytes:
    """The bytes of one connection."""

    __slots__ = ("_budget", "_bytes_max", "bytes", "on_refused", "refusal")

    def __init__(self, budget: BufferBudget, bytes_max: Callable[[], int]) -> None:
        """`bytes_max()`: of the largest request. More is never kept."""
        self._budget = budget
        self._bytes_max = bytes_max
        self.bytes = 0
        self.refusal: Overloaded | None = None
        # Of a WebSocket. Other bodies seem to end: call `check_received` after that.
        self.on_refused: Callable[[Overloaded], None] | None = None

    def add(self, size_bytes: int) -> bool:
        """Returns False when the limit of all connections is exceeded, and this one has a part in it."""
        added_bytes = min(size_bytes, self._bytes_max() - self.bytes)
        self.bytes += added_bytes
        return self._budget.add(added_bytes) or self.bytes < SMALL_BYTES

    def excess(self) -> Overloaded:
        """The error after `add` has returned False."""
        return self._budget.refusal()

    def release(self) -> None:
        """Everything was used."""
        self._budget.add(-self.bytes)
        self.bytes = 0

    def finish(self) -> None:
        """The request was answered."""
        self.release()
        self.on_refused = None


def received_by(request: web.BaseRequest) -> ReceivedBytes | None:
    """The counter of the request's connection."""
    return getattr(request.protocol, "received", None)


def check_received(request: web.BaseRequest) -> None:
    """Raises Overloaded if the body seems to have ended because it was refused."""
    received = received_by(request)
    if received is not None and received.refusal is not None:
        raise received.refusal


def release_received(request: web.BaseRequest) -> None:
    """A message of a stream was used. What another request has sent is released when it is answered."""
    received = received_by(request)
    if received is not None:
        received.release()
