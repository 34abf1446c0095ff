"""History gives way before writes are refused: compaction by size, and slowed writes."""

from collections import Counter

import pytest

from raftkv.common.limits import KIB, MIB, Limits
from raftkv.server.replica.groups import NEVER_MS, SINK_READY, Group
from raftkv.server.replica.space import NEWEST_REVISION_MS, STALL_MS_MAX
from raftkv.server.store.mvcc import history_sizes
from raftkv.server.store.store import Store
from raftkv.wire.commands import DELETE_RANGE, FAILED, PUT
from tests.unit.server.replica.minicluster import TICK_MS, MiniCluster

QUOTA = 4 * MIB
LIMITS = Limits(quota_bytes=QUOTA, entry_bytes_max=128 * KIB)


class Client:
    """Counts how its writes end."""

    sink_state = SINK_READY

    def __init__(self):
        self.ends, self.waiting = Counter(), 0

    def on_answers(self, group, answers):
        self.waiting -= 1
        self.ends[answers[0][1] if answers[0][0] == FAILED else "ok"] += 1

    def put(self, member, key, size_bytes):
        self.send(member, [PUT, 0, key, bytes(size_bytes), 0, 0], size_bytes + 20)

    def send(self, member, command, size_bytes):
        self.waiting += 1
        member.service.submit_writes(Group(self, [1], [command], size_bytes=size_bytes, deadline_ms=NEVER_MS))


class Rig:
    """Three members that commit and free space every tenth tick, unless they are `stalled`."""

    def __init__(self):
        self.cluster = MiniCluster(LIMITS)
        self.leader = self.cluster.elect()
        self.stalled, self.had_alarm, self.ticks = set(), False, 0
        self.flooder, self.other = Client(), Client()

    @property
    def store(self):
        return self.leader.storage.store

    def run(self, ticks, *, flood_bytes=0):
        for _ in range(ticks):
            while flood_bytes and self.flooder.waiting < 8:
                self.flooder.put(self.leader, b"a/state", flood_bytes)
            self.cluster.pass_time(TICK_MS)
            self.ticks += 1
            for member in self.cluster.members.values():
                if self.ticks % 10 == 0:
                    while member.node_id not in self.stalled and member.storage.store.compaction.has_work:
                        member.storage.store.compaction.step()
                    member.storage.commit()
            self.had_alarm |= bool(self.store.full_members)

    def fill(self, percent):
        """With keys that are written once. A store holds each of them twice."""
        for number in range(QUOTA * percent // 100 // (20 * KIB)):
            self.other.put(self.leader, b"b/%d" % number, 10 * KIB - 60)
        self.run(40)

    def restart_stores(self):
        self.run(10)
        for member in self.cluster.members.values():
            member.storage.commit()
            member.storage.store.close()
            member.storage.store = Store.open(member.storage.store.keyspace, LIMITS)
            member.storage.store.attach_watch_hub(member.storage.watches)


@pytest.mark.slow
@pytest.mark.parametrize("live_percent", [0, 70, 93])
def test_a_flood_of_overwrites_is_slowed_and_small_writes_pass_it(live_percent):
    rig = Rig()
    rig.fill(live_percent)
    for _ in range(40):
        rig.other.put(rig.leader, b"b/lock", 50)
        rig.run(3, flood_bytes=30 * KIB)
        assert rig.other.waiting == 0
    assert not rig.had_alarm
    assert set(rig.flooder.ends) == set(rig.other.ends) == {"ok"}
    assert rig.leader.service.space.slowed_ms > 0
    assert 2 <= rig.leader.service.space.compactions <= 7, "one for each time that space is freed"
    rig.run(100)
    assert rig.flooder.waiting == 0


@pytest.mark.slow
def test_a_flood_of_small_writes_does_not_starve_a_large_one():
    rig = Rig()
    rig.fill(93)
    rig.run(30, flood_bytes=2 * KIB)
    rig.other.put(rig.leader, b"b/0", 80 * KIB)
    rig.run(40, flood_bytes=2 * KIB)
    assert (rig.other.waiting, set(rig.other.ends), rig.had_alarm) == (0, {"ok"}, False)


@pytest.mark.slow
def test_as_much_history_is_kept_as_fits():
    rig = Rig()
    for _ in range(70):
        rig.other.put(rig.leader, b"k", QUOTA // 100)
        rig.run(1)
    assert rig.store.compact_revision == -1
    for _ in range(6):
        rig.other.put(rig.leader, b"k", QUOTA // 100)
        rig.run(10)
    rig.run(20)
    assert rig.leader.service.space.compactions == 1
    assert 62 <= rig.store.revision - rig.store.compact_revision <= 68


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_history_that_frees_little_is_kept(restarts):
    rig = Rig()
    rig.fill(95)
    for _ in range(20):
        rig.other.put(rig.leader, b"k", 100)
    if restarts:
        rig.restart_stores()
    rig.run(60)
    assert (rig.store.compact_revision, rig.had_alarm) == (-1, False)


@pytest.mark.slow
def test_live_data_raises_the_alarm_and_a_delete_ends_it():
    rig = Rig()
    rig.fill(105)
    assert rig.store.full_members
    assert rig.store.compact_revision == -1
    rig.other.send(rig.leader, [DELETE_RANGE, 0, b"b/2", b"b/3", 0], 20)
    rig.run(40)
    assert rig.store.compact_revision < rig.store.revision, "the user may compact there"
    rig.run(140)
    assert not rig.store.full_members
    assert rig.store.db_size_in_use_bytes < QUOTA * 95 // 100


@pytest.mark.slow
def test_a_full_store_refuses_a_large_write_without_waiting_for_its_last_delete_to_age():
    """A worker that empties the store uses the reserve only after such a refusal, so it would wait for each message."""
    rig = Rig()
    rig.fill(130)
    for number in range(3):
        rig.other.send(rig.leader, [DELETE_RANGE, 0, b"b/1%d" % number, b"b/1%d" % (number + 1), 0], 20)
        rig.run(25)
        assert rig.store.db_size_in_use_bytes > QUOTA and rig.store.full_members
        rig.flooder.put(rig.leader, b"held", 50 * KIB)
        rig.run(NEWEST_REVISION_MS // TICK_MS // 10)
        assert rig.flooder.ends == {"no_space": number + 1}


def enlarge(monkeypatch, member, extra_bytes):
    """Its store is larger than the others, which is the same as a lower quota."""
    keyspace = member.storage.store.keyspace
    used_bytes = keyspace.used_bytes
    monkeypatch.setattr(keyspace, "used_bytes", lambda: used_bytes() + extra_bytes)


@pytest.mark.slow
def test_a_fuller_majority_decides(monkeypatch):
    rig = Rig()
    for follower in rig.cluster.followers():
        enlarge(monkeypatch, follower, QUOTA // 2)
    rig.run(250, flood_bytes=30 * KIB)
    assert (rig.had_alarm, set(rig.flooder.ends)) == (False, {"ok"})
    assert rig.leader.service.space.compactions > 1


@pytest.mark.parametrize("leads", [False, True])
def test_a_minority_over_its_quota_costs_the_others_no_write_and_no_history(monkeypatch, leads):
    rig = Rig()
    enlarge(monkeypatch, rig.leader if leads else rig.cluster.followers()[0], QUOTA)
    rig.run(1)
    for _ in range(10):
        rig.other.put(rig.leader, b"k", 80 * KIB)
        rig.run(5)
    assert (rig.had_alarm, rig.other.ends, rig.store.compact_revision) == (False, {"ok": 10}, -1)


def test_a_leader_over_its_quota_goes_on_with_its_other_proposals(monkeypatch):
    cluster = MiniCluster(Limits(quota_bytes=QUOTA, history_revisions_max=2))
    leader = cluster.elect()
    enlarge(monkeypatch, leader, QUOTA)
    for _ in range(5):
        Client().put(leader, b"k", 1)
    cluster.pass_time(1_500)
    assert leader.storage.store.compact_revision == leader.storage.store.revision - 2


def test_a_majority_over_its_quota_raises_the_alarm_although_the_leader_has_room(monkeypatch):
    rig = Rig()
    for follower in rig.cluster.followers():
        enlarge(monkeypatch, follower, QUOTA)
    rig.run(60)
    assert rig.store.full_members == {follower.node_id for follower in rig.cluster.followers()}


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["a follower is down", "the leader is down", "a follower stays over its quota"])
def test_the_alarm_of_a_minority_ends_when_the_majority_has_room(monkeypatch, fate):
    rig = Rig()
    rig.fill(105)
    rig.run(30)
    assert rig.store.full_members == {1, 2, 3}
    faulty = rig.leader if fate == "the leader is down" else rig.cluster.followers()[0]
    if fate.endswith("down"):
        rig.cluster.cut.add(faulty.node_id)
        rig.leader = rig.cluster.elect()
    else:
        enlarge(monkeypatch, faulty, QUOTA)
    rig.run(100)
    assert rig.store.full_members == {1, 2, 3}, "nothing was deleted yet"
    rig.other.send(rig.leader, [DELETE_RANGE, 0, b"b/", b"b0", 0], 20)
    rig.run(200)
    rig.had_alarm = False
    rig.flooder.put(rig.leader, b"after", 1)
    rig.run(40)
    rig.cluster.cut.clear()
    rig.run(100)
    assert (rig.flooder.ends, rig.had_alarm) == ({"ok": 1}, False)


@pytest.mark.long
def test_members_that_free_nothing_do_not_slow_the_writes_for_ever():
    rig = Rig()
    rig.stalled = {follower.node_id for follower in rig.cluster.followers()}
    rig.run(STALL_MS_MAX // TICK_MS + 120, flood_bytes=30 * KIB)
    assert rig.store.full_members == rig.stalled, "the alarm names them"
    rig.stalled.clear()
    rig.run(100)
    assert not rig.store.full_members


@pytest.mark.slow
def test_the_next_leader_goes_on_after_a_restart():
    rig = Rig()
    rig.run(9, flood_bytes=30 * KIB)
    rig.restart_stores()
    rig.cluster.cut.add(rig.leader.node_id)
    rig.leader, rig.flooder = rig.cluster.elect(), Client()
    rig.run(80, flood_bytes=30 * KIB)
    assert (rig.had_alarm, set(rig.flooder.ends)) == (False, {"ok"})
    assert rig.leader.service.space.compactions > 1


@pytest.mark.slow
def test_history_that_the_samples_miss_gives_way_at_the_quota(monkeypatch):
    monkeypatch.setattr(history_sizes, "SAMPLES_MAX", 1)
    rig = Rig()
    rig.run(8, flood_bytes=30 * KIB)
    rig.other.put(rig.leader, b"new", 1)  # the only sample
    rig.restart_stores()
    rig.fill(70)
    rig.run(60)
    assert rig.store.compact_revision > 0
    assert (rig.had_alarm, set(rig.other.ends), rig.other.waiting) == (False, {"ok"}, 0)
