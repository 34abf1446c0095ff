"""When a watch on a follower gets its event, and how many messages that takes. Time is virtual, and has no ticks."""

from unittest.mock import MagicMock

import pytest

from raftkv.server.member import loop as member_loop
from raftkv.server.replica.announcer import LONE_PAUSE_MS_MIN, NEXT_ENTRY_WAIT_MS
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.watching import Sink, watch, write

pytestmark = pytest.mark.plain_build

ROUND = 4  # The leader sends a message to each of two followers, and they answer.


class Rig:
    """A cluster whose leader makes its turns in a ReplicaLoop, with a watch on a follower."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster = MiniCluster()
        self.leader = leader = cluster.elect()
        self.follower = cluster.followers()[0]
        watch(self.follower, Sink())
        cluster.pass_time(100)
        self.timers = []
        monkeypatch.setattr(member_loop, "monotonic_ms", lambda: cluster.now_ms)
        member_loop.ReplicaLoop(
            loop=MagicMock(call_later=self.call_later),
            raft=leader.raft,
            replica=leader.replica,
            service=leader.service,
            tick_ms=25,
            fsync_stall_ms_max=2_000,
            journal_bytes_max=1,
            **{name: MagicMock() for name in ("storage", "journal", "counters", "memory", "send_probe")},
        )
        leader.replica = MagicMock(wraps=leader.replica, turn=lambda now_ms: leader.service.run_queue.turn())
        cluster.settle()
        self.wait(LONE_PAUSE_MS_MIN)
        cluster.on_message = MagicMock()

    def call_later(self, delay_s, callback):
        handle = MagicMock()
        self.timers.append((self.cluster.now_ms + round(1000 * delay_s), handle, callback))
        return handle

    def wait(self, milliseconds: int) -> None:
        self.cluster.now_ms += milliseconds
        for due_ms, handle, callback in self.timers:
            if due_ms <= self.cluster.now_ms and not handle.cancel.called:
                handle.cancel()
                callback()
        self.cluster.settle()

    def put(self) -> None:
        write(self.cluster, self.leader, "key")
        self.wait(0)

    def events_and_messages(self) -> tuple[int, int]:
        return self.follower.storage.watches.events_delivered, self.cluster.on_message.call_count


def test_the_event_of_a_lone_put_arrives_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch)
    for count in (1, 2, 3):
        rig.put()
        assert rig.events_and_messages() == (count, count * 2 * ROUND)
        rig.wait(LONE_PAUSE_MS_MIN)


@pytest.mark.parametrize("pause_ms", [0, NEXT_ENTRY_WAIT_MS - 1])
def test_only_the_first_and_the_last_put_of_a_series_are_announced(
    monkeypatch: pytest.MonkeyPatch, pause_ms: int
) -> None:
    rig = Rig(monkeypatch)
    for _ in range(20):
        rig.wait(pause_ms)
        rig.put()
    assert rig.events_and_messages() == (19, 21 * ROUND)
    for _ in range(2):
        rig.wait(NEXT_ENTRY_WAIT_MS)
        assert rig.events_and_messages() == (20, 22 * ROUND)


def test_waiting_for_slow_disks_is_no_pause_in_a_series(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch)
    for _ in range(5):
        for member in rig.cluster.followers():
            member.journal.automatic = False
        rig.put()
        rig.wait(2 * LONE_PAUSE_MS_MIN)
        for member in rig.cluster.followers():
            member.journal.automatic = True
        rig.cluster.settle()
        rig.wait(0)
    assert rig.events_and_messages() == (4, 6 * ROUND)


def test_the_puts_of_a_series_share_a_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch)
    rig.put()
    rig.timers.clear()
    for _ in range(20):
        rig.put()
    assert len(rig.timers) == 1
