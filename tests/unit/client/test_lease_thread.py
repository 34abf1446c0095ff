"""The thread that renews the leases of both clients: blocked and stopped event loops, stalls, and late revocations."""

import asyncio
import ctypes
import gc
import threading
import time

import pytest
import uvloop

import raftkv
from raftkv.client.sansio.stalls import Stalls
from raftkv.client.threads import lease_keepalive
from raftkv.errors import NotLeader, RaftKVError
from tests.support.fake_cluster import Threaded
from tests.support.waiting import eventually, wait_until
from tests.unit.client.lease_renewals import renewals

DEADLINE_S = 30.0
LOOPS = pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])


def block_until(condition, what):
    """Without letting the event loop run."""
    wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=0.01)


def new_threads(before):
    return [thread for thread in threading.enumerate() if thread.name == "raftkv-leases" and thread not in before]


@pytest.mark.slow
@LOOPS
@pytest.mark.usefixtures("often")
def test_a_blocked_event_loop_keeps_its_lease_and_reads_the_truth(fake_cluster, loop_factory):
    async def story():
        async with raftkv.connect(fake_cluster.endpoints) as kv, kv.lease(30) as lease:
            waiting = asyncio.create_task(lease.lost.wait())
            await asyncio.sleep(0)
            ends_at = time.monotonic() + lease.valid_for
            block_until(lambda: time.monotonic() + lease.valid_for > ends_at + 0.5, "two renewals")
            assert not lease.at_risk.is_set() and not lease.lost.is_set()
            fake_cluster.call(fake_cluster.store.end_leases)
            block_until(lease.lost.is_set, "the loss")
            assert lease.at_risk.is_set() and lease.valid_for == 0
            assert await asyncio.wait_for(waiting, DEADLINE_S)

    # In debug mode, asyncio refuses calls from other threads that are not safe.
    with asyncio.Runner(loop_factory=loop_factory, debug=True) as runner:
        runner.run(story())


@pytest.mark.slow
async def test_at_risk_is_right_before_the_thread_has_run(fake_cluster, suspend):
    async with raftkv.connect(fake_cluster.endpoints) as kv, kv.lease(100) as lease:
        fake_cluster.set_mode(NotLeader)
        suspend(60)
        assert lease.at_risk.is_set() and not lease.lost.is_set()
        fake_cluster.set_mode("serve")
        await eventually(lambda: not lease.at_risk.is_set(), deadline_s=DEADLINE_S)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")  # the loop ends before its client
@pytest.mark.parametrize("end", ["closed", "stopped"])
def test_the_leases_of_a_loop_that_does_not_run_expire(fake_cluster, caplog, end):
    before, loop, kv = threading.enumerate(), asyncio.new_event_loop(), raftkv.connect(fake_cluster.endpoints)
    lease = loop.run_until_complete(kv.lease(2).__aenter__())
    if end == "closed":
        loop.close()
    block_until(lease.lost.is_set, "the loss")
    block_until(lambda: "event loop of its client is stopped or closed" in caplog.text, "the cause in the log")
    if end == "stopped":
        loop.run_until_complete(kv.close())
        loop.close()
    block_until(lambda: not new_threads(before), "the end of the thread")
    del kv, lease
    gc.collect()


@pytest.mark.slow
@pytest.mark.usefixtures("often")
def test_a_loop_that_runs_for_moments_keeps_its_leases(fake_cluster):
    with asyncio.Runner() as runner:
        kv = raftkv.connect(fake_cluster.endpoints)
        lease = runner.run(kv.lease(30).__aenter__())
        ends_at = time.monotonic() + lease.valid_for
        block_until(
            lambda: runner.run(asyncio.sleep(0)) or time.monotonic() + lease.valid_for > ends_at + 2, "renewals"
        )
        runner.run(kv.close())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_the_thread_ends_with_a_client_that_was_never_closed(fake_cluster, monkeypatch):
    monkeypatch.setattr("raftkv.client.threads.lease_keepalive.IDLE_POLL_S", 0.05)
    before = threading.enumerate()
    with raftkv.Client(fake_cluster.endpoints).lease(10):
        assert new_threads(before)
    wait_until(lambda: gc.collect() >= 0 and not new_threads(before), "its end", deadline_s=DEADLINE_S, interval_s=0.5)


async def enter(kv, ttl):
    return kv.client.lease(ttl).__enter__() if isinstance(kv, Threaded) else await kv.lease(ttl).__aenter__()


async def leave(kv, lease):
    return lease.__exit__(None, None, None) if isinstance(kv, Threaded) else await lease.__aexit__(None, None, None)


@pytest.mark.slow
@pytest.mark.usefixtures("often")
async def test_renewals_go_on_when_the_only_endpoint_has_failed(fake_cluster, first, open_client):
    kv = open_client(first.address)
    lease = await enter(kv, 30)
    first.stop()
    fake_cluster.leader = fake_cluster.members[1]
    before = renewals(fake_cluster)
    await eventually(lambda: renewals(fake_cluster) > before + 1, deadline_s=DEADLINE_S)
    assert not lease.lost.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_lease_that_ends_in_an_outage_is_revoked_when_the_cluster_is_back(
    fake_cluster, open_client, suspend, is_lost
):
    kv = open_client(fake_cluster.endpoints, timeout=20)
    lease = await enter(kv, 300)
    client = kv.client if isinstance(kv, Threaded) else kv
    fake_cluster.stop()
    if is_lost:
        suspend(301)
        await eventually(lambda: lease._renewal.lost, deadline_s=DEADLINE_S)
    revoke = client.lease_revoke
    client.lease_revoke = lambda lease_id, **_: revoke(lease_id, timeout=0.1)
    await leave(kv, lease)
    await eventually(lambda: renewer_of(client)._revokes_fail_since is not None, deadline_s=DEADLINE_S)
    assert fake_cluster.store.leases == [lease.id]
    for member in fake_cluster.members:
        member.start()
    await eventually(lambda: not fake_cluster.store.leases, deadline_s=DEADLINE_S)


def renewer_of(client):
    renewer = client._kv_engine._renewer
    return getattr(renewer, "_renewer", renewer)


@pytest.mark.slow
async def test_closing_an_asyncio_client_revokes_its_leases_together(fake_cluster, first):
    kv = raftkv.connect(fake_cluster.endpoints, timeout=20)
    for _ in range(20):
        await kv.lease(300).__aenter__()
    first.mode = "slow"
    await kv.close()
    await eventually(lambda: len(first.held) >= 20, deadline_s=DEADLINE_S)


@pytest.mark.slow
async def test_a_loss_by_a_call_that_keeps_the_gil_is_logged_once_with_the_option(fake_cluster, open_client, caplog):
    kv = open_client(fake_cluster.endpoints, timeout=20)
    leases = [await enter(kv, 2) for _ in range(3)]
    ctypes.PyDLL(None).usleep(2_100_000)
    for lease in leases:
        assert lease.lost.is_set() and lease.at_risk.is_set()
        await leave(kv, lease)
    await kv.close()
    (line,) = caplog.messages
    assert "could not run for" in line and "lease_process=True" in line and "RAFTKV_LEASE_PROCESS" in line


async def test_a_slow_grant_is_not_blamed_on_the_program(fake_cluster, caplog, suspend):
    async with raftkv.connect(fake_cluster.endpoints, timeout=20) as kv:
        grant = kv.lease_grant

        async def slow(*args, **options):
            suspend(101)
            return await grant(*args, **options)

        kv.lease_grant = slow
        async with kv.lease(100) as lease:
            assert lease.lost.is_set()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("stalls", "cause_s"),
    [
        ([], 0),  # an outage
        ([(103, 103.5)], 0),  # and a busy machine
        ([(50, 99)], 0),  # before the last renewal
        ([(111, 150)], 0),  # after the end
        ([(101, 130)], 29),
        ([(101, 103), (103.1, 105.1), (106, 108)], 6),
    ],
)
def test_only_stalls_that_took_much_of_the_last_ttl_are_the_cause(stalls, cause_s):
    measured = Stalls()
    for start, end in stalls:
        measured.expected_at = start
        measured.on_running(end)
    measured.expected_at = 201
    assert measured.take_cause(200, ended_at=110, ttl_s=10) == pytest.approx(cause_s)
    assert measured.take_cause(200, ended_at=110, ttl_s=10) == 0


def restore(cluster, *members):
    """These members answer for a new cluster."""
    for member in members:
        member.greeting_changes["cluster_id"] = 78
    cluster.call(lambda: [each.transport.abort() for member in members for each in list(member.connections)])


@pytest.mark.slow
@pytest.mark.parametrize("is_idle", [False, True])
def test_a_lease_is_lost_long_before_its_end_when_only_a_restored_cluster_answers(
    fake_cluster, caplog, request, is_idle
):
    if is_idle:
        request.getfixturevalue("often")  # so a renewal is the first call to meet the new cluster
    with raftkv.Client(fake_cluster.endpoints) as kv, kv.lease(3 * DEADLINE_S) as lease:
        restore(fake_cluster, fake_cluster.members[0])
        for member in fake_cluster.members[1:]:
            member.stop()
        if not is_idle:
            with pytest.raises(RaftKVError):
                kv.get("k", timeout=0.5)
        assert lease.lost.wait(DEADLINE_S - 10)
        block_until(lambda: "another cluster answers" in caplog.text, "the warning")


@pytest.mark.slow
def test_a_lease_stays_while_its_cluster_answers_beside_another_one(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints) as kv, kv.lease(3 * DEADLINE_S) as lease:
        restore(fake_cluster, fake_cluster.members[2])
        replacement = kv._kv_engine.cluster_view.replacement
        replacement.is_suspected = True
        block_until(lambda: not replacement.is_suspected, "the check")
        assert not lease.lost.is_set()


@pytest.mark.slow
def test_a_wait_for_the_loss_of_a_lock_returns_after_a_restore(fake_cluster):
    with raftkv.Client(fake_cluster.endpoints) as kv:
        lock = kv.lock("x", ttl=3 * DEADLINE_S)
        lock.acquire()
        lost = lock.lost
        fake_cluster.members[1].stop()
        fake_cluster.members[2].stop()
        restore(fake_cluster, fake_cluster.members[0])
        assert lost.wait(DEADLINE_S - 10)


@pytest.mark.slow
def test_only_a_lease_that_is_held_for_a_while_gets_a_connection_before_its_renewal(fake_cluster, monkeypatch):
    leader = fake_cluster.leader
    monkeypatch.setattr(lease_keepalive, "FIRST_PING_S", 3600.0)
    with raftkv.Client(fake_cluster.endpoints) as kv, kv.lease(86_400):
        kv.put("key", "value")
        assert [member.connections_seen for member in fake_cluster.members] == [1, 0, 0]
    monkeypatch.setattr(lease_keepalive, "FIRST_PING_S", 0.0)
    leader.pings = 0
    with raftkv.Client(fake_cluster.endpoints) as kv, kv.lease(86_400):
        block_until(lambda: leader.pings, "a ping")
        seen = leader.connections_seen
        leader.hang_up()
        block_until(lambda: leader.connections_seen > seen, "a new connection")
