"""Pools on three nodes: what is given is never more than there is, whoever dies, and a grant that is taken back cannot write any more."""

import asyncio
import sys
import threading
import time
from pathlib import Path
from typing import Any, Iterator

import pytest

import raftkv
from raftkv.errors import (
    DemandTooLarge,
    FencingTokenStale,
    InvalidRequest,
    LockLost,
    NotAcquired,
    NotHeld,
    PoolBusy,
    PoolExists,
    PoolNotFound,
    PoolRequestExists,
    PoolRequestNotFound,
)

from .harness.cluster import Cluster
from .harness.process import RAFTKV, Process
from .harness.waiting import wait_until
from .in_process import raftkv_

pytestmark = pytest.mark.integration

TTL_S = 3.0
LATE_S = 3.0


@pytest.fixture
def kv(healthy: Cluster) -> Iterator[raftkv.Client]:
    with raftkv.Client(healthy.endpoints) as client:
        yield client


def test_a_pool_from_create_to_delete(kv: raftkv.Client) -> None:
    pool, licences = kv.pool("gpus"), kv.pool("licences")
    pool.create({"gpu": 4, "mem": 100}, classes={"urgent": 50}, age_weight=10, max_run=3600)
    licences.create({"solver": 1})
    with pytest.raises(PoolExists):
        pool.create({"gpu": 1})
    info = pool.info()
    assert (info.capacity, info.used, info.settings["max_run"]) == ({"gpu": 4, "mem": 100}, {"gpu": 0, "mem": 0}, 3600)
    with pool.acquire({"gpu": 3}, also={"licences": {"solver": 1}}, tenant="ann") as grant:
        assert pool.info().used == {"gpu": 3, "mem": 0}
        assert licences.info().used == {"solver": 1}
        grant.guard().put("model", "x")
        with pytest.raises(NotAcquired):
            pool.acquire({"gpu": 2}, timeout=0)
        with pytest.raises(NotAcquired):
            pool.acquire({"gpu": 2}, timeout=0.2)
        assert [(row.id, row.state, row.tenant) for row in pool.queue()] == [(grant.id, "granted", "ann")]
        with pytest.raises(PoolBusy):
            pool.delete()
    with pytest.raises(FencingTokenStale):
        grant.guard().put("model", "late")
    with pytest.raises(NotHeld):
        grant.release()
    assert kv.leases() == []
    for bad, error in (
        (lambda: kv.pool("nope").acquire({"gpu": 1}), PoolNotFound),
        (lambda: pool.acquire({"gpu": 5}), DemandTooLarge),
        (lambda: pool.acquire({"gpu": 0}), InvalidRequest),
        (lambda: pool.acquire({"gpu": 1}, weight=-1), InvalidRequest),
        (lambda: pool.acquire({"gpu": 1}, priority_class="unknown"), InvalidRequest),
        (lambda: pool.acquire({"gpu": 1}, ttl=0), InvalidRequest),
        (lambda: pool.set(capacity={"gpu": -1}), InvalidRequest),
        (lambda: kv.pool("nope").set(threshold=1), PoolNotFound),
        (lambda: kv.pool("nope").info(), PoolNotFound),
        (lambda: pool.release("nobody", 5), PoolRequestNotFound),
        (lambda: pool.explain("nobody"), PoolRequestNotFound),
    ):
        with pytest.raises(error):
            bad()
    assert kv.leases() == [], "what is refused leaves no session behind"
    pool.delete()
    licences.delete()


def test_order_reasons_and_idempotence(kv: raftkv.Client) -> None:
    pool = kv.pool("order")
    pool.create({"gpu": 2}, threshold=1, quotas={"ann": {"gpu": 1}})
    with kv.lease(10) as lease:
        holder = pool.acquire({"gpu": 1}, weight=1, lease=lease, request_id="holder", tenant="ann")
        assert pool.acquire({"gpu": 1}, weight=1, lease=lease, request_id="holder", tenant="ann").token == holder.token
        with pytest.raises(PoolRequestExists):
            pool.acquire({"gpu": 1}, weight=1, request_id="holder", tenant="ann")
        second = pool.acquire({"gpu": 1}, weight=1)
        granted: list[str] = []

        def ask(name: str, demand: int, weight: int, tenant: str = "") -> None:
            with pool.acquire({"gpu": demand}, weight=weight, request_id=name, tenant=tenant, timeout=60):
                granted.append(name)

        threads = []
        for count, (name, demand, weight, tenant) in enumerate(
            (("light", 1, 2, ""), ("wide", 2, 5, ""), ("heavy", 1, 9, "ann"), ("young", 1, 0, "")), 3
        ):
            threads.append(threading.Thread(target=ask, args=(name, demand, weight, tenant)))
            threads[-1].start()
            wait_until(lambda count=count: len(pool.queue()) == count, "the request to queue up")
        second.release()
        assert granted == []
        reasons = {row.id: (row.reason, row.ahead) for row in pool.queue() if row.state == "waiting"}
        assert reasons == {
            "heavy": ("over the quota of its tenant", 0),
            "wide": ("first in line, does not fit yet", 1),
            "light": ("behind another one", 2),
            "young": ("below the threshold", 3),
        }
        assert pool.explain("light").details["head"] == "wide"
        assert pool.explain("young").details["eligible_in_ms"] is None
        pool.set(threshold=0)
        holder.release()
        for thread in threads:
            thread.join()
    assert granted.index("heavy") == 0, granted
    assert sorted(granted) == ["heavy", "light", "wide", "young"]
    pool.delete()


def wait_and_release(pool: Any, lease: raftkv.KeptLease) -> None:
    pool.acquire({"gpu": 1}, request_id="ours", lease=lease, timeout=60).release()


@pytest.mark.parametrize("other_pool", [False, True])
@pytest.mark.parametrize("shares_lease", [False, True])
def test_a_call_that_fails_ends_no_request_but_its_own(
    kv: raftkv.Client, *, other_pool: bool, shares_lease: bool
) -> None:
    """All pools share the ids of requests, and a scheduler may ask again for what it has asked before."""
    first, second = kv.pool("ours"), kv.pool("theirs" if other_pool else "ours")
    first.create({"gpu": 1})
    if other_pool:
        second.create({"gpu": 1})
    try:
        with kv.lease(10) as own:
            running = first.acquire({"gpu": 1}, request_id="running")
            granted: list[str] = []

            def wait() -> None:
                with first.acquire({"gpu": 1}, request_id="merge-7", timeout=60) as grant:
                    granted.append(grant.id)

            thread = threading.Thread(target=wait)
            thread.start()
            wait_until(lambda: len(first.queue()) == 2, "the request to wait")
            lease = own if shares_lease else None
            for name in ("merge-7", "running"):
                for timeout in (0, 0.1, None):
                    with pytest.raises(PoolRequestExists, match="in pool ours"):
                        second.acquire({"gpu": 1}, request_id=name, timeout=timeout, lease=lease)
            if not other_pool:  # a call that gives up ends its own request
                with pytest.raises(NotAcquired):
                    first.acquire({"gpu": 1}, request_id="late", timeout=0.1, lease=lease)
            assert [(row.id, row.state) for row in first.queue()] == [("running", "granted"), ("merge-7", "waiting")]
            assert not running.lost.is_set()
            with kv.lease(10) as shared:
                with pytest.raises(NotAcquired):
                    first.acquire({"gpu": 1}, request_id="ours", timeout=0.1, lease=shared)
                mine = threading.Thread(target=wait_and_release, args=(first, shared))
                mine.start()
                wait_until(lambda: len(first.queue()) == 3, "the request on a lease of the caller to wait")
                with pytest.raises(PoolRequestExists):
                    first.acquire({"gpu": 1}, request_id="ours", tenant="another", lease=shared)
                assert first.explain("ours").state == "waiting"
                running.release()
                mine.join(60)
        thread.join(60)
        assert granted == ["merge-7"]
    finally:
        first.delete()
        if other_pool:
            second.delete()


def test_machines(kv: raftkv.Client) -> None:
    pool = kv.pool("merge-machines")
    pool.create(machines={"m1": {"mem": 64, "merge": 1}, "m2": {"mem": 256, "merge": 1}}, threshold=0)
    assert pool.info().capacity == {"mem": 320, "merge": 2}
    assert pool.info().settings["machines"]["m1"] == {"mem": 64, "merge": 1}
    with pytest.raises(DemandTooLarge, match="no machine"):
        pool.acquire({"mem": 300})
    with pytest.raises(InvalidRequest):
        pool.set(capacity={"mem": 1})
    with pytest.raises(InvalidRequest):
        pool.set(capacity={"mem": 1}, machines={"m3": {"mem": 1}})
    with pool.acquire({"mem": 10, "merge": 1}, request_id="a") as first:
        assert (first.machine, first.machines) == ("m1", {"merge-machines": "m1"})
        with pool.acquire({"mem": 10}, avoid=["m1"], request_id="b") as second:
            assert second.machine == "m2"
            assert [(row.id, row.machines) for row in pool.queue()] == [
                ("a", {"merge-machines": "m1"}),
                ("b", {"merge-machines": "m2"}),
            ]
            assert [tuple(machine) for machine in pool.machines()] == [
                ("m1", {"mem": 64, "merge": 1}, {"mem": 10, "merge": 1}, ["a"]),
                ("m2", {"mem": 256, "merge": 1}, {"mem": 10, "merge": 0}, ["b"]),
            ]
        machines: list[str] = []

        def wait() -> None:
            with pool.acquire({"merge": 1, "mem": 64}, avoid=["m2"], timeout=60, request_id="c") as third:
                machines.append(third.machine)

        thread = threading.Thread(target=wait)
        thread.start()
        wait_until(lambda: len(pool.queue()) == 2, "the third one to wait")
        assert pool.explain("c").details["machine"] == "m1"
        pool.set(machines={"m1": None, "m3": {"mem": 64, "merge": 1}})
        thread.join(60)
        assert machines == ["m3"]
    kv.pool("counted").create({"gpu": 1})
    with pytest.raises(InvalidRequest, match="has none"):
        kv.pool("counted").acquire({"gpu": 1}, avoid=["m1"])
    kv.pool("counted").delete()
    pool.delete()


def test_another_process_takes_over_a_grant_and_a_request(healthy: Cluster, kv: raftkv.Client) -> None:
    """As a scheduler does after the one before it has failed: both keep a lease alive, under one id."""
    pool = kv.pool("taken-over")
    pool.create(machines={"m1": {"merge": 1}})
    with raftkv.Client(healthy.endpoints) as failing, kv.lease(10, shared_id=4711) as lease:
        theirs = failing.lease(10, shared_id=4711).__enter__()
        granted = failing.pool("taken-over").acquire({"merge": 1}, request_id="a", lease=theirs)
        failing.close()
        again = pool.acquire({"merge": 1}, request_id="a", lease=lease, max_run=60)
        assert (again.token, again.machine) == (granted.token, "m1")
        waiting = [threading.Thread(target=wait_in, args=(pool, lease, weight)) for weight in (1, 5)]
        waiting[0].start()
        wait_until(lambda: len(pool.queue()) == 2, "the request to wait")
        waiting[1].start()
        wait_until(lambda: pool.explain("b").weight == 5, "the new weight of the request")
        again.release()
        for thread in waiting:
            thread.join(60)
        kv.lease_revoke(lease)
    pool.delete()


def wait_in(pool: Any, lease: raftkv.KeptLease, weight: int) -> None:
    pool.acquire({"merge": 1}, request_id="b", weight=weight, lease=lease, timeout=60)


def test_a_run_that_is_too_long_is_told_and_then_cut_off(kv: raftkv.Client) -> None:
    pool = kv.pool("limits")
    pool.create({"gpu": 1}, max_run=1.0, grace=60, max_wait=0.7)
    started_s = time.monotonic()
    grant = pool.acquire({"gpu": 1})
    with pytest.raises(NotAcquired, match="exceeded its max_wait"):
        pool.acquire({"gpu": 1})
    assert grant.preempted.wait(10)
    assert not grant.lost.is_set()
    assert time.monotonic() - started_s > 0.8
    grant.guard().put("limits/saved", "in time")
    assert pool.queue()[0].state == "ending"
    grant.release()
    pool.set(grace=1.0)  # counts from the next notice on
    started_s = time.monotonic()
    grant = pool.acquire({"gpu": 1})
    assert grant.lost.wait(10)
    assert grant.preempted.is_set()
    assert time.monotonic() - started_s > 1.8
    with pytest.raises(FencingTokenStale):
        grant.guard().put("limits/saved", "late")
    with pytest.raises(LockLost):
        grant.release()
    with pool.acquire({"gpu": 1}, timeout=10) as other:
        assert other.token > grant.token
    pool.delete()


async def test_asyncio(healthy: Cluster) -> None:
    async with raftkv.connect(healthy.endpoints) as kv:
        pool = kv.pool("async")
        await pool.create({"gpu": 1})
        async with await pool.acquire({"gpu": 1}):
            waiting = asyncio.ensure_future(pool.acquire({"gpu": 1}))
            while len(await pool.queue()) < 2:
                await asyncio.sleep(0.01)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert len(await pool.queue()) == 1
        cut_off = await pool.acquire({"gpu": 1}, max_run=1.0)
        await asyncio.wait_for(cut_off.lost.wait(), 20)
        with pytest.raises(LockLost):
            await cut_off.release()
        await pool.delete()


@pytest.mark.long
def test_pools_survive_the_restart_of_everybody(cluster: Cluster) -> None:
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        pool = kv.pool("kept")
        pool.create({"gpu": 2}, grace=1)
        with kv.lease(60) as lease:
            grant = pool.acquire({"gpu": 2}, lease=lease, request_id="one")
            before = pool.queue()[0]
            for node in cluster.nodes:
                node.kill()
            cluster.start()
            after = pool.queue()[0]
            assert (after.id, after.token, after.demand) == (before.id, before.token, before.demand)
            grant.guard().put("kept/model", "x")
            grant.release()
        assert pool.queue() == []
    cluster.wait_applied_equal()


def test_the_command_line(healthy: Cluster, kv: raftkv.Client, tmp_path: Path) -> None:
    words = [
        "--class",
        "urgent=5",
        "--quota",
        "ann:gpu=1;*:gpu=9",
        "--backfill",
        "on",
        "--max-run",
        "60",
        "--notice",
        "3",
    ]
    assert raftkv_(healthy, "pool", "create", "cli", "gpu=2,mem=9", *words) == (0, "OK\n", "")
    assert raftkv_(healthy, "pool", "create", "cli", "gpu=2")[0] == 1
    info = kv.pool("cli").info()
    assert info.settings["quotas"] == {"ann": {"gpu": 1}, "*": {"gpu": 9}}
    assert (info.settings["classes"], info.settings["backfill"], info.settings["grace"]) == ({"urgent": 5}, True, 3)
    code, out, _ = raftkv_(
        *(healthy, "pool", "acquire", "cli", "gpu=1,mem=4", "--tenant", "ann", "--as", "urgent", "--id", "mine", "--"),
        *("sh", "-c", 'echo "$RAFTKV_GRANT_ID $RAFTKV_GRANT_KEY"; exit 3'),
    )
    assert (code, out) == (3, "mine raftkv.pools/g/mine\n")
    with kv.pool("cli").acquire({"gpu": 2}, request_id="all") as grant:
        assert raftkv_(healthy, "pool", "acquire", "cli", "gpu=1", "--wait", "0.3", "-E", "75", "--", "true")[0] == 75
        waiting = Process(
            (
                *RAFTKV,
                "pool",
                "acquire",
                "cli",
                "gpu=1",
                "--id",
                "next",
                "--endpoints",
                healthy.endpoints,
                "--",
                "true",
            ),
            tmp_path / "log",
        )
        wait_until(lambda: len(kv.pool("cli").queue()) == 2, "the next one to wait")
        assert "first in line" in raftkv_(healthy, "pool", "explain", "next")[1]
        assert "granted" in raftkv_(healthy, "pool", "why", "all")[1]
        listed = raftkv_(healthy, "pool", "queue", "cli")[1]
        assert "all" in listed
        assert "first in line" in listed
        assert '"state": "waiting"' in raftkv_(healthy, "pool", "queue", "-o", "json")[1]
        assert "gpu 2/2" in raftkv_(healthy, "pool", "list")[1]
        assert raftkv_(healthy, "pool", "release", "all", "1")[0] == 1
        assert raftkv_(healthy, "pool", "release", "all", str(grant.token))[0] == 0
        assert waiting.wait_exit() == 0
        assert grant.lost.wait(10)
        with pytest.raises(LockLost):
            grant.release()
    assert raftkv_(healthy, "pool", "why", "all")[0] == 3
    assert raftkv_(healthy, "pool", "set", "cli", "gpu=1,mem=1", "--max-run", "0.5")[0] == 0
    ended = raftkv_(healthy, "pool", "set", "cli", "--notice", "0.2")
    assert ended[0] == 0
    code, _, err = raftkv_(
        healthy,
        "pool",
        "acquire",
        "cli",
        "gpu=1",
        "--grace",
        "0.3",
        "--",
        "sh",
        "-c",
        "trap '' TERM; sleep 60 & wait; sleep 60",
    )
    assert (code, "lock_lost" in err) == (1, True)
    assert raftkv_(healthy, "pool", "delete", "cli")[0] == 0


def test_machines_on_the_command_line(healthy: Cluster) -> None:
    def pool(*words: str) -> str:
        code, out, err = raftkv_(healthy, "pool", *words)
        assert code == 0, err
        return out

    pool("create", "fleet", "--machines", "m[01-03]:mem=64;big:mem=512", "--max-run", "60")
    words = ("fleet", "mem=60", "--id", "cli-a", "--avoid", "m01,m02", "--", "sh", "-c")
    assert pool("acquire", *words, 'echo "$RAFTKV_GRANT_MACHINE"') == "m03\n"
    pool("set", "fleet", "--remove-machines", "m[01-02]", "--machines", "m04:mem=1")
    lines = [line.split() for line in pool("machines", "fleet").splitlines()]
    assert [line[0] for line in lines] == ["MACHINE", "big", "m03", "m04"]
    assert lines[1][1:] == ["mem", "0/512"]
    assert raftkv_(healthy, "pool", "create", "none")[0] == 2
    assert raftkv_(healthy, "pool", "create", "none", "mem=1", "--machines", "m1:mem=1")[0] == 2
    assert raftkv_(healthy, "pool", "create", "none", "--machines", "m[3-1]:mem=1")[0] == 2
    pool("delete", "fleet")


STUBBORN = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: print(sys.argv[1], "told", flush=True))
while True:
    print(sys.argv[1], time.monotonic(), flush=True)
    time.sleep(0.02)
"""


@pytest.mark.parametrize("notice", [1.5, 0], ids=["notice", "no notice"])
def test_after_the_longest_run_a_machine_has_one_command(
    healthy: Cluster, kv: raftkv.Client, tmp_path: Path, notice: float
) -> None:
    """A command that goes on is killed before the next one starts, and it is told in time in any case."""
    pool = kv.pool("one-machine")
    pool.create({"machine": 1}, max_run=2, grace=notice)
    words = (*RAFTKV, "pool", "acquire", "one-machine", "machine=1", "--endpoints", healthy.endpoints, "--")
    first = Process((*words, sys.executable, "-c", STUBBORN, "first"), tmp_path / "first")
    wait_until(lambda: "first" in first.log_text(), "the first command to run")
    second = Process((*words, sys.executable, "-c", STUBBORN, "second"), tmp_path / "second")
    assert first.wait_exit(30) == second.wait_exit(30) == 1
    assert "lock_lost" in first.log_text()
    lines = [line.split() for log in (first, second) for line in log.log_text().splitlines()]
    assert ["first", "told"] in lines
    assert ["second", "told"] in lines
    times = {
        name: [float(words[1]) for words in lines if words[0] == name and words[1][0].isdigit()]
        for name in ("first", "second")
    }
    assert max(times["first"]) < min(times["second"])
    pool.delete()


def test_the_command_line_refuses_what_makes_no_sense(healthy: Cluster) -> None:
    for bad in (
        ("acquire", "cli"),
        ("acquire", "cli", "gpu"),
        ("create", "x", "gpu=-1"),
        ("queue", "--weight", "1"),
        ("dance",),
    ):
        assert raftkv_(healthy, "pool", *bad)[0] == 2, bad
