"""A member whose disk is full or stalled: it serves what it can, and refuses the rest at once."""

import pytest

from raftkv.common.limits import KIB, Limits
from raftkv.errors import NoSpace, Overloaded, Unreachable
from raftkv.server.protocols.etcd.server import stream_status
from raftkv.server.replica.groups import NEVER_MS, Group
from raftkv.wire import builders
from raftkv.wire.commands import failure
from raftkv.wire.etcd.statuses import UNAVAILABLE, status_of
from raftkv.wire.identity import MEMBER
from tests.unit.server.replica.fakes import Bench
from tests.unit.server.replica.minicluster import MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group
from tests.unit.server.replica.watching import NO_ROOM, Sink, watch, write


def read(cluster, member):
    sink = ResponseRecorder()
    member.service.submit_reads(get_group(sink, "k"))
    cluster.settle()
    return sink


@pytest.mark.parametrize("problem", ["full", "stalled"])
def test_a_follower_that_cannot_store_entries_refuses_reads_and_watches_until_it_can(problem):
    cluster, watcher = MiniCluster(), Sink()
    leader = cluster.elect()
    follower = cluster.followers()[0]
    watch(follower, watcher)
    follower.journal.automatic = False
    for _ in range(2 * Limits().append_messages_in_flight_max):
        write(cluster, leader, "k")
    waiting = read(cluster, follower)
    assert waiting.ends == 0

    follower.service.on_disk_checked(problem, takes_entries=False)
    errors = [*waiting.errors, *read(cluster, follower).errors]
    assert [type(error) for error in errors] == [Unreachable] * 2
    assert f"its disk is {problem}" in errors[0].message
    assert not follower.storage.watches.is_active

    follower.journal.automatic = True
    follower.service.on_disk_checked("", takes_entries=True)
    assert read(cluster, follower).answers == read(cluster, leader).answers != []


def test_a_full_disk_alone_stops_no_read():
    cluster = MiniCluster()
    leader = cluster.elect()
    for member in cluster.members.values():
        member.service.on_disk_checked("full", takes_entries=member is not leader)
        assert len(read(cluster, member).answers) == 1


@pytest.mark.parametrize(("problem", "refusals"), [("full", 1), ("", 0)])
def test_a_store_without_room_refuses_reads_if_it_is_behind_and_cannot_commit(monkeypatch, problem, refusals):
    cluster = MiniCluster()
    leader = cluster.elect()
    cluster.pass_time(200)
    follower = cluster.followers()[0]
    monkeypatch.setattr(follower.storage.store, "_limits", NO_ROOM)
    follower.service.on_disk_checked(problem, takes_entries=True)
    assert len(read(cluster, follower).answers) == 1, "it has applied everything"
    write(cluster, leader, "k")
    cluster.pass_time(200)
    follower.service.on_disk_checked(problem, takes_entries=True)
    sink = read(cluster, follower)
    assert (sink.answers, len(sink.errors)) == ([], refusals)


def test_clients_of_etcd_are_not_kept_waiting_and_open_their_watches_again():
    bench = Bench()
    bench.follow(2)
    bench.service.on_disk_checked("full", takes_entries=False)
    error = bench.service.read_block
    assert not bench.service.leader_wait.keeps(get_group(ResponseRecorder(), "k"), failure(error))
    assert status_of(error).number == UNAVAILABLE
    assert stream_status(error, {"hasleader": "true"}) == (UNAVAILABLE, "etcdserver: request timed out")


def refusals_of_logins(bench, count):
    sink = ResponseRecorder()
    for _ in range(count):
        command = builders.issue_token("ann", 1, bytes(32))
        bench.service.submit_writes(Group(sink, [0], [command], deadline_ms=NEVER_MS, caller=MEMBER))
    return [type(error) for error in sink.errors]


def test_logins_may_use_a_part_of_the_log_each_time_that_the_disk_is_full():
    bench = Bench(Limits(wal_segment_bytes=40 * KIB))
    for _ in range(2):
        bench.service.write_block = NoSpace()
        assert refusals_of_logins(bench, 12) == [NoSpace] * 2
        bench.service.write_block = None
        assert refusals_of_logins(bench, 12) == []
    bench.service.write_block = Overloaded("this member is short of memory")
    assert refusals_of_logins(bench, 1) == [Overloaded]
