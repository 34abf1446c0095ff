"""Bugs of `take` in the client: client/lanes.py and client/take.py."""

from collections.abc import Iterator

from raftkv.client import lanes
from raftkv.client.results import KeyValue, RangeResult
from raftkv.client.sansio.session import WINDOW
from raftkv.client.take import AsyncTake

from .registry import bug, swapped

KNOBS = {"takes": True, "nemesis_us": 0, "chaos_us": 4_000_000, "sync_us": (500, 40_000), "clients": 1}
LIMITS = {"session_window": WINDOW}
BREAKS = "take returns every key that it takes"


@bug(
    "takes share a session",
    "many takes are under way in one session, so that later answers push out the first before it is asked for again",
    BREAKS,
    knobs=KNOBS,
    limits=LIMITS,
)
def takes_share_a_session() -> Iterator[None]:
    with swapped(lanes, "LANE_WINDOW", WINDOW):
        yield


@bug(
    "take without a guard",
    "a take relies on its read although other clients have removed those keys, "
    "and gets a value too large for its session",
    BREAKS,
    knobs=KNOBS,
    limits=LIMITS,
    seed=2,
)
def take_without_a_guard() -> Iterator[None]:
    async def take_small(self: AsyncTake, small: list[KeyValue], page: RangeResult) -> list[KeyValue]:
        return await self._send_take([])

    with swapped(AsyncTake, "_take_small", take_small):
        yield
