# generate-blocking: rewrite blocking/lanes.py
"""Lanes: the separate sessions in which a client's takes run.

A session keeps a limited number of bytes of answers for retries, and evicts the oldest first. A take must not lose its
answer, so it does not use the session of the other writes. It uses a lane, which has only one write in flight, so
nothing can evict that answer before the client has received it. A client makes a few lanes on demand, and all takes of
one prefix use the same lane.
"""

from typing import Awaitable, Callable, Final

from raftkv.client.aio.lane_lock import AsyncLaneLock
from raftkv.client.engine import AsyncSubmit
from raftkv.client.results import KeyValue
from raftkv.errors import DeadlineExceeded

LANE_WINDOW: Final = 1
"""How many writes of a lane's session can be in flight."""
LANES_MAX: Final = 4
PREFIXES_MAX: Final = 1024


class AsyncLane:
    """A session in which takes run one at a time. `submit` sends a command in that session."""

    def __init__(self, submit: AsyncSubmit) -> None:
        self.submit = submit
        self.keys_read = 1
        """How many keys the next take reads. It grows while other clients take from the same prefix."""
        self._lock = AsyncLaneLock()

    async def run(self, take: Callable[[], Awaitable[list[KeyValue]]], timeout_s: float) -> list[KeyValue]:
        """Run a take when the lane is free. Raises DeadlineExceeded if it is not free within the timeout."""
        # The lock is held from the read to the answer, so that two takes of a client do not compete for the same keys.
        taken = await self._lock.run(take, timeout_s)
        if taken is None:
            reason = "earlier takes of this client are outstanding; take more keys with each call"
            raise DeadlineExceeded(f"not sent within {timeout_s:.3g} s: {reason}", may_have_happened=False)
        return taken


class AsyncLanes:
    """The lanes of one client in one process. `new_session` is the method of the client's engine."""

    def __init__(self, new_session: Callable[[int], AsyncSubmit]) -> None:
        self._new_session = new_session
        self._numbers: dict[bytes, int] = {}
        self._lanes: dict[int, AsyncLane] = {}

    def of(self, prefix: bytes) -> AsyncLane:
        """The lane for the takes of a prefix. New prefixes get the lanes in turn."""
        if len(self._numbers) > PREFIXES_MAX:
            self._numbers.clear()
        number = self._numbers.setdefault(prefix, len(self._numbers) % LANES_MAX)
        if number not in self._lanes:
            # If two threads race here, both get the lane that was stored first. The other session never connects.
            self._lanes.setdefault(number, AsyncLane(self._new_session(LANE_WINDOW)))
        return self._lanes[number]
