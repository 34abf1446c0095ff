"""Bugs of the leader's write queue: replica/write_queue.py.

Their worlds have more writes than the cluster can commit.
"""

from collections.abc import Iterator

from raftkv.common.units import Milliseconds
from raftkv.server.replica.groups import Group
from raftkv.server.replica.write_queue import WriteQueue

from .registry import bug, swapped


@bug(
    "first come, first served",
    "writes whose time is nearly over are proposed before those that have some left, "
    "so that all are committed too late",
    "overload does not make all writes fail",
    knobs={
        "members": 3,
        "leases": True,
        "disasters": ("kill",),
        "nemesis_us": 0,
        "chaos_us": 12_000_000,
        "clients": 6,
        "pipelined": 4,
        "think_us": 5_000,
        "call_timeout_s": 1.0,
        "latency_us": (500, 30_000),
        "sync_us": (500, 40_000),
        "lease_reads": False,
        "faulty_minority": False,
    },
    limits={"entry_bytes_max": 64, "pending_writes_max": 100_000},
    seed=1,
)
def first_come_first_served() -> Iterator[None]:
    take = WriteQueue.pop_entry

    def pop_in_order(self: WriteQueue, now_ms: Milliseconds, commit_latency_ms: Milliseconds) -> list[Group]:
        deadlines = [group.deadline_ms for group in self._groups]
        for group in self._groups:
            group.deadline_ms = 1 << 62
        taken = take(self, now_ms, commit_latency_ms)
        for group, deadline_ms in zip([*taken, *self._groups], deadlines, strict=True):
            group.deadline_ms = deadline_ms
        return taken

    with swapped(WriteQueue, "pop_entry", pop_in_order), swapped(WriteQueue, "shed", lambda *_: None):
        yield
