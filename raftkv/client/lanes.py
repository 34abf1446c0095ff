"""Which takes of a client share a session. SANS-IO, for both clients.

A session keeps a limited number of bytes of answers, and drops the oldest ones first. So takes do not use the session of the other writes, but that
of a lane, which has one write under way at a time: nothing can push its answer out before the client has received it.

A lane is a dispatcher with its own connections. A client makes a few of them as it needs them, and the takes of one prefix use the same one.
"""

from typing import Any, Callable, Final, Generic, TypeVar

from raftkv.errors import DeadlineExceeded
from raftkv.wire.commands import Command

LANE_WINDOW: Final = 1
"""How many writes of a lane's session can be under way."""
LANES_MAX: Final = 4
PREFIXES_MAX: Final = 1024

Result = TypeVar("Result")


class Lane(Generic[Result]):
    """The way of some takes to the cluster."""

    def __init__(self, submit: Callable[[Command, int, float | None], Result], lock: Any) -> None:
        self.submit = submit
        self.lock = lock
        """Held from the read of a take to its answer, so that the takes of one client do not compete for the keys that they have read."""
        self.keys_read = 1
        """How many keys the next take reads. It grows while other clients take from the same prefix."""


class Lanes(Generic[Result]):
    """The lanes of one client in one process."""

    def __init__(self) -> None:
        self._numbers: dict[bytes, int] = {}
        self._lanes: dict[int, Lane[Result]] = {}

    def of(self, prefix: bytes, new_lane: Callable[[], Lane[Result]]) -> Lane[Result]:
        """The lane for the takes of a prefix. New prefixes get the lanes in turn, and `new_lane` makes a missing one."""
        if len(self._numbers) > PREFIXES_MAX:
            self._numbers.clear()
        number = self._numbers.setdefault(prefix, len(self._numbers) % LANES_MAX)
        if number not in self._lanes:
            self._lanes[number] = new_lane()
        return self._lanes[number]


def lane_busy_error(timeout_s: float) -> DeadlineExceeded:
    """A take was never sent."""
    text = f"not sent within {timeout_s:.3g} s: earlier takes of this client are outstanding; take more keys with each call"
    return DeadlineExceeded(text, may_have_happened=False)
