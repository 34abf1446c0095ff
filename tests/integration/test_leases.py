"""Leases of a real cluster: they end with their keys, never early by the clock of whoever was promised something, and
not never.
"""

import asyncio
import threading
import time
from contextlib import ExitStack
from statistics import median

import pytest

import raftkv
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.processes.disks import inject
from tests.support.processes.terms import LONG_ELECTION_TIMEOUT, leading_term, move_leader
from tests.support.waiting import holds_for, wait_until

pytestmark = pytest.mark.integration

TTL_S = 3.0
LATE_S = TTL_S  # a lease that ends too late got its whole time again; anything shorter only measures the machine
POLL_S = 0.05
KEY = "owned"


@pytest.fixture
def leaseless(healthy):
    """The file's cluster, all members up, without leases and keys."""
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        for lease_id in kv.leases():
            kv.lease_revoke(lease_id)
        kv.delete_range(b"\0", b"\0")
    return healthy


class Watcher:
    """Looks at a key all the time, from a thread; knows the moment by which it was surely gone."""

    def __init__(self, endpoints: str, key: str) -> None:
        self.gone_by_s: float | None = None
        self._ended = threading.Event()
        self._endpoints, self._key = endpoints, key
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Watcher":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _run(self) -> None:
        with raftkv.Client(self._endpoints) as kv:
            while not self._ended.is_set():
                try:
                    value = kv.get(self._key)
                except RaftKVError:
                    continue  # an election runs
                if value is None:
                    self.gone_by_s = time.monotonic()
                    return
                self._ended.wait(POLL_S)


def grant_with_key(kv: raftkv.Client, ttl_s: float = TTL_S) -> tuple[int, float]:
    """A lease with KEY on it, and the moment up to which it was promised."""
    sent_s = time.monotonic()
    granted = kv.lease_grant(ttl_s)
    assert granted.ttl == ttl_s
    kv.put(KEY, "", lease=granted.id)
    return granted.id, sent_s + ttl_s


def keep_alive_after(kv: raftkv.Client, lease_id: int) -> float:
    sent_s = time.monotonic()
    return sent_s + kv.lease_keep_alive_once(lease_id)


def check_end(cluster: Cluster, watcher: Watcher, promised_s: float, term: int, is_timed: bool) -> None:
    """Waits for the end: it comes after the promise, and in a timed test soon after it.

    `term` is from before the promise: who is elected unasked gives the whole time again.
    """
    due_s = promised_s

    def gone_by_s() -> float | None:
        nonlocal due_s, term
        newest = leading_term(cluster)
        if newest > term:
            term, due_s = newest, time.monotonic() + TTL_S
        return watcher.gone_by_s

    gone_s = wait_until(gone_by_s, "the end of the lease", deadline_s=10 * TTL_S, interval_s=POLL_S)
    assert promised_s <= gone_s
    if is_timed:
        assert gone_s < due_s + LATE_S


def wait_under_one_leader(cluster: Cluster, watcher: Watcher, seconds: float) -> None:
    """Until one leader has led for so long, or the lease has ended."""
    since_s = time.monotonic()
    term = leading_term(cluster)

    def is_over() -> bool:
        nonlocal since_s, term
        newest = leading_term(cluster)
        if newest > term:
            term, since_s = newest, time.monotonic()
        return watcher.gone_by_s is not None or time.monotonic() > since_s + seconds

    wait_until(is_over, "its term", deadline_s=60, interval_s=POLL_S)


def test_a_lease_ends_with_its_keys_after_its_time_and_not_before(leaseless, is_timed):
    with raftkv.Client(leaseless.endpoints) as kv:
        term = leading_term(leaseless)
        lease_id, promised_s = grant_with_key(kv)
        with Watcher(leaseless.endpoints, KEY) as watcher:
            check_end(leaseless, watcher, promised_s, term, is_timed)
        for ask in (kv.lease_ttl, kv.lease_keep_alive_once, kv.lease_revoke):
            with pytest.raises(LeaseNotFound):
                ask(lease_id)
        assert kv.leases() == []
    leaseless.wait_applied_equal()


def test_no_promise_is_broken_by_leaders_that_die_and_none_is_kept_for_ever(leaseless, is_timed):
    with raftkv.Client(leaseless.endpoints, timeout=10) as kv:
        lease_id, promised_s = grant_with_key(kv)
        with Watcher(leaseless.endpoints, KEY) as watcher:
            for kills in range(3):
                promised_s = max(promised_s, keep_alive_after(kv, lease_id))
                leader = leaseless.leader()
                leader.kill()
                sent_s = time.monotonic()
                promised_s = max(promised_s, sent_s + kv.lease_ttl(lease_id).remaining)
                leader.start()

                def is_back(leader: Node = leader) -> bool:
                    """Somebody has to keep the lease alive while it starts."""
                    nonlocal promised_s
                    promised_s = max(promised_s, keep_alive_after(kv, lease_id))
                    return leader.is_ready()

                wait_until(is_back, "the killed leader to be back", deadline_s=30)
                assert watcher.gone_by_s is None, f"lost with leader {kills + 1}"
            term = leading_term(leaseless)
            promised_s = max(promised_s, keep_alive_after(kv, lease_id))
            check_end(leaseless, watcher, promised_s, term, is_timed)


def test_a_lease_that_nobody_keeps_dies_although_leaders_do(leaseless):
    """Each leader stays for more than half of its time; without checkpoints it would begin anew with each."""
    with raftkv.Client(leaseless.endpoints, timeout=10) as kv:
        _, promised_s = grant_with_key(kv, 6.0)
        with Watcher(leaseless.endpoints, KEY) as watcher:
            for _ in range(4):
                wait_under_one_leader(leaseless, watcher, 3.6)
                if watcher.gone_by_s is None:
                    leader = leaseless.leader()
                    leader.kill()
                    leaseless.leader(leaseless.others(leader))
                    leader.start()
                    leader.wait_ready()
            assert watcher.gone_by_s is not None, "it outlived four leaders"
            assert promised_s <= watcher.gone_by_s


async def test_a_kept_lease_lives_through_dying_leaders(leaseless, is_timed):
    ttl_s = TTL_S if is_timed else 15.0  # a short TTL bounds the time of a failover
    async with raftkv.connect(leaseless.endpoints) as kv, kv.lease(ttl_s) as lease:
        await kv.put(KEY, "", lease=lease.id)
        lowest_s = ttl_s
        for _ in range(3):
            leader = await asyncio.to_thread(leaseless.leader)
            await asyncio.to_thread(leader.kill)
            await kv.put("probe", "x")
            lowest_s = min(lowest_s, lease.valid_for)
            leader.start()
            await asyncio.to_thread(leader.wait_ready)
            lowest_s = min(lowest_s, lease.valid_for)
        left_s = lease.valid_for
        while (now_left_s := lease.valid_for) <= left_s:  # until the last leader has renewed it
            assert now_left_s > 0
            left_s = now_left_s
            await asyncio.sleep(POLL_S)
        assert not lease.lost.is_set()
        assert lowest_s > 0
        assert await kv.get(KEY) == b""
    with raftkv.Client(leaseless.endpoints) as client:
        assert client.get(KEY) is None, "the block has ended"


async def test_a_kept_lease_lives_through_ten_hand_overs(leaseless):
    async with raftkv.connect(leaseless.endpoints) as kv, kv.lease(TTL_S) as lease:
        await kv.put(KEY, "", lease=lease.id)
        lowest_s = TTL_S
        with raftkv.Client(leaseless.endpoints) as mover:
            for number in range(10):
                followers = await asyncio.to_thread(leaseless.followers)
                await asyncio.to_thread(move_leader, mover, followers[number % 2].name)
                asked_s, known_s = time.monotonic(), lease.valid_for  # its keeper hears of more while we ask
                remaining_s = (await kv.lease_ttl(lease.id)).remaining
                assert remaining_s >= known_s - (time.monotonic() - asked_s)
                lowest_s = min(lowest_s, lease.valid_for)
        assert lowest_s > 0
        assert not lease.lost.is_set()
        assert await kv.get(KEY) == b""


async def test_a_leader_that_wakes_up_ends_no_lease_that_its_successor_keeps(leaseless, is_timed):
    """The test renews the lease of the key itself: a client gives a lease up if the election outlasts the TTL."""
    async with raftkv.connect(leaseless.endpoints) as kv, kv.lease(TTL_S if is_timed else 60) as kept_by_client:
        with raftkv.Client(leaseless.endpoints) as first:
            lease_id, _ = grant_with_key(first)
        sleeper = leaseless.leader()
        sleeper.pause()
        successor = await asyncio.to_thread(leaseless.leader, leaseless.others(sleeper))
        with raftkv.Client(successor.client_endpoint, timeout=20) as other:

            def is_kept() -> bool:
                return other.lease_keep_alive_once(lease_id) == TTL_S and other.get(KEY) == b""

            await asyncio.to_thread(holds_for, is_kept, "the key, with its lease", seconds=TTL_S)
            sleeper.resume()
            await asyncio.to_thread(holds_for, is_kept, "the key, with its lease", seconds=1.0)
        assert not kept_by_client.lost.is_set()


def test_no_lease_expires_while_there_is_no_majority(leaseless):
    with raftkv.Client(leaseless.endpoints, timeout=10) as kv:
        lease_id, _ = grant_with_key(kv)
        leaseless.wait_applied_equal()
        followers = leaseless.followers()
        kv.lease_keep_alive_once(lease_id)  # on a busy machine all this may have taken most of its time
        for node in followers:
            node.pause()
        leader = next(node for node in leaseless.nodes if node not in followers)
        with raftkv.Client(leader.client_endpoint) as alone:
            holds_for(lambda: alone.get(KEY, stale=True) == b"", "the key", seconds=TTL_S + 1)
        for node in followers:
            node.resume()
        leaseless.leader()
        assert kv.lease_keep_alive_once(lease_id) == TTL_S
        assert kv.get(KEY) == b""


@pytest.fixture
def steady(make_cluster):
    """A cluster whose leader stays on a busy machine: no lease can be renewed during an election."""
    cluster = make_cluster()
    for name in ("n1", "n2"):  # n3 wins the first election, and has no majority for a later one
        cluster[name].environment["RAFTKV_ELECTION_TIMEOUT_MS"] = "60000"
    with raftkv.Client(cluster.start().endpoints, timeout=20) as kv:
        move_leader(kv, "n1")
    return cluster


async def test_a_keep_alive_overtakes_writes(make_cluster):
    """No follower can sync its log, so the writes of a client cannot commit. Its lease is renewed all the same."""
    cluster = make_cluster(environment=LONG_ELECTION_TIMEOUT).start()
    async with raftkv.connect(cluster.endpoints, timeout=120) as kv, asyncio.TaskGroup() as tasks:
        lease = await kv.lease_grant(3600)
        with ExitStack() as faults:
            for node in cluster.followers():
                faults.enter_context(inject(node, "delay_enter=600000000", cluster))
            puts = [tasks.create_task(kv.put(f"load/{number}", bytes(16_384))) for number in range(128)]
            await asyncio.sleep(0)  # the puts are sent first
            for _ in range(3):
                assert await kv.lease_keep_alive_once(lease.id, timeout=20) == 3600
            assert not any(put.done() for put in puts)


@pytest.mark.long
@pytest.mark.crowd
async def test_load_does_not_starve_keep_alives(steady):
    """Two clients keep the write path full; a third one keeps a lease, and so does one of the two."""
    cluster, term = steady, leading_term(steady)
    stop = asyncio.Event()
    puts_s, keep_alives_s = [], []

    async def timed(call, into_s):
        began_s = time.monotonic()
        await call
        into_s.append(time.monotonic() - began_s)

    async def write(kv, number):
        value = b"v" * 16_384
        while not stop.is_set():
            await timed(kv.put(f"load/{number}", value), puts_s)

    async with (
        raftkv.connect(cluster.endpoints, timeout=30) as first,
        raftkv.connect(cluster.endpoints, timeout=30) as second,
        raftkv.connect(cluster.endpoints) as kv,
    ):
        async with kv.lease(TTL_S) as lease, first.lease(TTL_S) as loaded, asyncio.TaskGroup() as writers:
            for number in range(64):
                writers.create_task(write(first, number))
                writers.create_task(write(second, number))
            ends_s = time.monotonic() + TTL_S + 1  # whoever is not kept alive ends within that
            while time.monotonic() < ends_s or len(puts_s) < 1000:
                await timed(kv.lease_keep_alive_once(lease.id), keep_alives_s)
            stop.set()
            assert not lease.lost.is_set()
            assert not loaded.lost.is_set()
        assert median(keep_alives_s) < median(puts_s), "they wait behind the writes"
    assert leading_term(cluster) == term, "a new leader would have given the leases their whole time again"


@pytest.mark.long
def test_thousands_of_leases_end_together(leaseless):
    ended = 0

    async def grant_all() -> None:
        # Otherwise the first put waits behind all grants, which take longer than the TTL on a busy machine.
        in_flight = asyncio.Semaphore(200)
        async with raftkv.connect(leaseless.endpoints, timeout=30) as kv:

            async def one(number: int) -> None:
                nonlocal ended
                async with in_flight:
                    asked_s = time.monotonic()
                    granted = await kv.lease_grant(TTL_S)
                    try:
                        await kv.put(f"many/{number}", "", lease=granted.id)
                    except LeaseNotFound:
                        assert time.monotonic() >= asked_s + TTL_S, "ended before its time"
                        ended += 1  # before it could write: that is what all shall do

            await asyncio.gather(*(one(number) for number in range(3000)))

    asyncio.run(grant_all())
    assert ended < 3000, "none had a key"
    with raftkv.Client(leaseless.endpoints) as kv:
        wait_until(lambda: kv.count("many/") == 0, "all to end", deadline_s=60)
        assert kv.leases() == []
    leaseless.wait_applied_equal()
    digests = {status["digest"] for status in leaseless.statuses().values()}
    assert len(digests) == 1


def test_watchers_see_the_end_of_leases_as_deletes_and_waiters_are_answered(leaseless):
    """Also across the death of the leader that granted them; each lease ends at one revision, its keys in order."""
    with raftkv.Client(leaseless.endpoints, timeout=10) as kv, kv.watch(prefix="end/", only="delete") as watch:
        leases = []
        for ttl_s in (60.0, 2.5, 2.5, 2.5):  # the first one is not to end by itself
            leases.append(kv.lease_grant(ttl_s).id)
            for name in ("b", "a"):
                kv.put(f"end/{leases[-1]}/{name}", "", lease=leases[-1])
        assert kv.lease_revoke(leases[0]) == 2
        leaseless.leader().kill()
        assert kv.wait(f"end/{leases[1]}/a", until="deleted", timeout=20) is None
        heard: dict[int, list[bytes]] = {}
        for event in watch:
            heard.setdefault(event.revision, []).append(event.key)
            if sum(map(len, heard.values())) == 8:
                break
    expected = [[f"end/{lease}/{name}".encode() for name in ("a", "b")] for lease in leases]
    assert sorted(heard.values()) == sorted(expected)


def test_the_command_line(leaseless):
    def run(*words: str) -> str:
        ran = run_raftkv(*words, "--endpoints", leaseless.endpoints)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.decode()

    lease_id = run("lease", "grant", "60").strip()
    assert len(lease_id) == 16
    run("put", "cli", "v", "--lease", lease_id)
    lines = run("lease", "ttl", lease_id, "--keys").splitlines()
    assert 0 < float(lines[0]) <= 60
    assert lines[1:] == ["cli"]
    assert run("lease", "keep-alive", lease_id, "--once").split() == [lease_id, "60"]
    assert lease_id in run("lease", "list")
    run("lease", "revoke", lease_id)
    gone = run_raftkv("lease", "ttl", lease_id, "--endpoints", leaseless.endpoints)
    assert gone.returncode == 3
