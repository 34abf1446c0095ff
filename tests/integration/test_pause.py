"""A paused member wakes up in a world that went on without it, and must not speak for the old one."""

import time

import pytest

from raftkv.errors import RaftKVError
from raftkv.wire import commands
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.native import ConnectionEnded, NativeConnection
from raftkv_jepsen.machines.node import Node
from tests.support.processes.ledger import check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

ELECTION_TIMEOUT_S = 1.0
KEY = b"register"
READS_PER_MOMENT = 200
WRITE_PAUSE_S = 0.05
READ = [commands.GET, 0, KEY]


def answered_values(connection: NativeConnection, ids: list[int]) -> list[bytes | None]:
    """The values of the reads that were served; a refusal or a closed connection serves nothing."""
    values: list[bytes | None] = []
    for request_id in ids:
        try:
            answer = connection.answer(request_id, timeout_s=10)
        except ConnectionEnded:
            break
        if answer[0] == commands.OK:
            values.append(bytes(answer[2][5]) if answer[2] is not None else None)
        else:
            assert isinstance(commands.error_of(answer), RaftKVError)
    return values


def write_without(cluster: Cluster, paused: Node) -> bytes:
    """Writes new values at the living majority for longer than an election timeout; the last one acknowledged."""
    began_s = time.monotonic()
    value = b""
    with cluster.leader(cluster.others(paused)).connect() as connection:
        while not value or time.monotonic() < began_s + 2 * ELECTION_TIMEOUT_S:
            value = b"new-%d" % time.monotonic_ns()
            connection.put(KEY, value)
            time.sleep(WRITE_PAUSE_S)
    return value


def test_paused_leader_does_not_speak_for_its_old_term(healthy):
    """No stale read, sent while it is stopped or the moment it wakes; and what it acknowledges later is in the new
    history.
    """
    leader = healthy.leader()
    pinned, writing = leader.connect(timeout_s=10), leader.connect(timeout_s=10)
    pinned.put(KEY, b"old")
    assert pinned.get(KEY) == b"old"
    leader.pause()
    concurrent_ids = pinned.send(*[READ] * READS_PER_MOMENT)
    keys = [b"slept/%d" % number for number in range(50)]
    write_ids = writing.send(*[[commands.PUT, 0, key, b"x", 0, 0] for key in keys])
    newest = write_without(healthy, leader)
    later_ids = pinned.send(*[READ] * READS_PER_MOMENT)
    leader.resume()
    fresh_ids = pinned.send(*[READ] * READS_PER_MOMENT)
    served = answered_values(pinned, concurrent_ids)
    # These were sent before the newer writes: old or any newer one may be seen.
    assert all(value == b"old" or (value or b"").startswith(b"new-") for value in served)
    stale = [value for value in answered_values(pinned, later_ids + fresh_ids) if value != newest]
    assert not stale, f"{len(stale)} stale reads, for example {stale[0]!r} after {newest!r}"
    acknowledged, refused = [], []
    for key, request_id in zip(keys, write_ids, strict=True):
        try:
            answer = writing.answer(request_id, timeout_s=10)
        except ConnectionEnded:
            break
        if answer[0] == commands.OK:
            acknowledged.append(key)
        elif not commands.error_of(answer).may_have_happened:
            refused.append(key)
    pinned.close()
    writing.close()
    wait_until(leader.is_ready, "the woken member to be ready")
    with leader.connect() as connection:
        assert connection.get(KEY) == newest
        assert all(connection.get(key) == b"x" for key in acknowledged)
        assert all(connection.get(key) is None for key in refused)


def test_paused_follower_serves_no_stale_read(healthy):
    """The same through a follower, which asks the leader for an index."""
    leader = healthy.leader()
    follower = healthy.others(leader)[0]
    with leader.connect() as connection:
        connection.put(KEY, b"old")
    pinned = follower.connect(timeout_s=10)
    assert pinned.get(KEY) == b"old"
    follower.pause()
    newest = write_without(healthy, follower)
    later_ids = pinned.send(*[READ] * READS_PER_MOMENT)
    follower.resume()
    fresh_ids = pinned.send(*[READ] * READS_PER_MOMENT)
    stale = [value for value in answered_values(pinned, later_ids + fresh_ids) if value != newest]
    assert not stale, f"{len(stale)} stale reads, for example {stale[0]!r} after {newest!r}"
    pinned.close()


def test_client_leaves_a_paused_leader(healthy):
    """A hanging member is left after one attempt's deadline; sessions make the retries exact."""
    with LibraryWorkload(healthy.endpoints) as workload:
        workload.wait_acknowledged(100)
        leader = healthy.leader()
        leader.pause()
        workload.wait_acknowledged(200, deadline_s=30)
        leader.resume()
        wait_until(lambda: leader.is_ready(), "the woken member to be ready")
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    check_everywhere(healthy, ledger)
