"""Limits the memory of requests that have arrived in part: per connection, and for all connections of a member."""

from typing import Callable, Final

from raftkv.common.limits import KIB
from raftkv.errors import Overloaded

# A connection that buffers less than this is served even if the budget is used up, so that health checks get through.
SMALL_BYTES: Final = 16 * KIB


class BufferingConnection:
    """A connection that buffers incomplete requests. Their bytes count against a BufferBudget."""

    __slots__ = ()

    @property
    def unfinished_bytes(self) -> int:
        """The buffered bytes of requests that the client has sent only in part."""
        raise NotImplementedError

    def end_unfinished(self, error: Overloaded) -> None:
        """Refuse the incomplete requests of this connection with `error`."""
        raise NotImplementedError


class BufferBudget:
    """Counts and limits the bytes of buffered requests.

    A request is buffered while it is incomplete, or waits for authentication or for event loop time.
    """

    __slots__ = ("_bytes_max", "_name", "_total", "bytes", "on_refused")

    def __init__(
        self, bytes_max: int, total: "BufferBudget | None" = None, *, name: str = "http2_partial_bytes_total_max"
    ) -> None:
        """Bytes added here are also added to the parent budget `total`. `name` is the limit's name in errors."""
        self.bytes = 0
        self.on_refused: Callable[[], None] = lambda: None  # This is called each time the limit is exceeded.
        self._bytes_max = bytes_max
        self._total = total
        self._name = name

    def add(self, size_bytes: int) -> bool:
        """Count more bytes, or fewer when negative. Returns False when a limit is exceeded."""
        self.bytes += size_bytes
        assert self.bytes >= 0, "only counted bytes are released"
        fits = self.bytes <= self._bytes_max or size_bytes <= 0
        if not fits:
            self.on_refused()
        return (self._total is None or self._total.add(size_bytes)) and fits

    def has_room(self, size_bytes: int) -> bool:
        """Whether `add` would accept this many more bytes."""
        return self.bytes + size_bytes <= self._bytes_max and (self._total is None or self._total.has_room(size_bytes))

    def refusal(self) -> Overloaded:
        """The error for a request that exceeds a limit."""
        if self._total is not None and self.bytes <= self._bytes_max:
            return self._total.refusal()
        return Overloaded(
            f"requests that have arrived in part take more than {self._bytes_max} bytes ({self._name}): try again later"
        )
