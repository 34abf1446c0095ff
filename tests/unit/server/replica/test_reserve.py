"""The leader bounds what is written above the quota, before it reaches the log."""

from dataclasses import replace

from raftkv.common.limits import KIB, Limits
from raftkv.server.replica.groups import Group
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM, OK, PUT, RESERVED, TXN
from raftkv.wire.versions import SINCE
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder

END = [RESERVED, 0, [TXN, 0, [], [[PUT, 0, b"k", b"v", 0, 0]], []]]


def test_the_reserve_ends(monkeypatch):
    monkeypatch.setitem(SINCE, RESERVED, (0, 0, 0))
    limits = replace(Limits(), quota_bytes=1000 * KIB)
    cluster = MiniCluster(limits)
    leader = cluster.elect()
    cluster.pass_time(2_000)

    def write(member, command):
        sink = ResponseRecorder()
        member.service.forward(Group(sink, [1], [command], size_bytes=100, deadline_ms=1 << 40))
        cluster.settle()
        return sink.errors[0].code if sink.errors else sink.answers[0][0][0]

    assert write(leader, [ALARM, 0, 1, NOSPACE, True]) == OK
    store, bytes_max = leader.storage.store, 1100 * KIB + limits.overlay_bytes_max
    monkeypatch.setattr(store.keyspace, "used_bytes", lambda: bytes_max)
    assert write(leader, END) == OK
    monkeypatch.setattr(store.keyspace, "used_bytes", lambda: bytes_max + 1)
    index = store.applied_index
    assert [write(member, END) for member in (leader, *cluster.followers())] == ["no_space"] * 3
    assert store.applied_index == index
