"""Requests that wait for a pool: their order and reasons, their ids, and machines."""
# ruff: noqa: F811 (the fixtures are imported)

import asyncio

import pytest

from raftkv.errors import DemandTooLarge, InvalidRequest, LockLost, NotAcquired, PoolRequestExists
from tests.contract.recipes.pools import GPU, pool  # noqa: F401
from tests.contract.support import queued


async def test_a_cancelled_request_leaves_the_queue(pool):
    async with pool.acquire(GPU):
        waiting = await queued(pool, pool.acquire(GPU))
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert len(await pool.queue()) == 1


async def test_a_grant_is_lost_after_its_longest_run(pool):
    grant = await pool.acquire(GPU, max_run=1.0)
    await asyncio.wait_for(grant.lost.wait(), 20)
    with pytest.raises(LockLost):
        await grant.release()


async def test_order_reasons_and_idempotence(kv):
    pool, granted = kv.pool("order"), []
    await pool.create({"gpu": 2}, threshold=1, quotas={"ann": GPU})

    async def ask(name, demand, weight, tenant=""):
        async with pool.acquire({"gpu": demand}, weight=weight, request_id=name, tenant=tenant):
            granted.append(name)

    async with kv.lease(10) as lease:
        same = {"weight": 1, "request_id": "holder", "tenant": "ann"}
        holder = await pool.acquire(GPU, lease=lease, **same)
        assert (await pool.acquire(GPU, lease=lease, **same)).token == holder.token
        with pytest.raises(PoolRequestExists):
            await pool.acquire(GPU, **same)
        second = await pool.acquire(GPU, weight=1)
        requests = ("light", 1, 2), ("wide", 2, 5), ("heavy", 1, 9, "ann"), ("young", 1, 0)
        waiting = [await queued(pool, ask(*request)) for request in requests]
        await second.release()
        assert {row.id: (row.reason, row.ahead) for row in await pool.queue() if row.state == "waiting"} == {
            "heavy": ("over the quota of its tenant", 0),
            "wide": ("first in line, does not fit yet", 1),
            "light": ("behind another one", 2),
            "young": ("below the threshold", 3),
        }
        assert (await pool.explain("light")).details["head"] == "wide"
        assert (await pool.explain("young")).details["eligible_in_ms"] is None
        assert granted == []
        await pool.set(threshold=0)
        await holder.release()
        await asyncio.gather(*waiting)
    assert granted[0] == "heavy"


@pytest.mark.parametrize("name", ["ours", "theirs"])
@pytest.mark.parametrize("shares_lease", [False, True])
async def test_a_call_that_fails_ends_no_request_but_its_own(kv, pool, name, shares_lease):
    """All pools share the ids of requests, and a scheduler may ask again for what it has asked before."""
    await kv.pool("theirs").create(GPU)
    async with kv.lease(10) as own, kv.lease(10) as shared:
        running = await pool.acquire(GPU, request_id="running")
        merge = await queued(pool, pool.acquire(GPU, request_id="merge-7"))
        lease = own if shares_lease else None
        for request_id in ("merge-7", "running"):
            for timeout in (0, 0.1, None):
                with pytest.raises(PoolRequestExists, match="in pool ours"):
                    await kv.pool(name).acquire(GPU, request_id=request_id, timeout=timeout, lease=lease)
        for each in (lease, shared):  # a call that gives up ends its own request
            with pytest.raises(NotAcquired):
                await pool.acquire(GPU, request_id="late", timeout=0.1, lease=each)
        assert [(row.id, row.state) for row in await pool.queue()] == [("running", "granted"), ("merge-7", "waiting")]
        assert not running.lost.is_set()
        late = await queued(pool, pool.acquire(GPU, request_id="late", lease=shared))
        with pytest.raises(PoolRequestExists):
            await pool.acquire(GPU, request_id="late", tenant="another", lease=shared)
        assert (await pool.explain("late")).state == "waiting"
        await running.release()
        for waiting in (merge, late):
            await (await waiting).release()


async def test_machines(kv):
    pool, small, large = kv.pool("fleet"), {"mem": 64, "merge": 1}, {"mem": 256, "merge": 1}
    await pool.create(machines={"m1": small, "m2": large}, threshold=0)
    info = await pool.info()
    assert (info.capacity, info.settings["machines"]["m1"]) == ({"mem": 320, "merge": 2}, small)
    with pytest.raises(DemandTooLarge, match="no machine"):
        await pool.acquire({"mem": 300})
    for more in ({}, {"machines": {"m3": {"mem": 1}}}):
        with pytest.raises(InvalidRequest):
            await pool.set(capacity={"mem": 1}, **more)
    first = await pool.acquire({"mem": 10, "merge": 1}, request_id="a")
    assert (first.machine, first.machines) == ("m1", {"fleet": "m1"})
    async with pool.acquire({"mem": 10}, avoid=["m1"], request_id="b") as second:
        assert second.machine == "m2"
        assert {row.id: row.machines for row in await pool.queue()} == {"a": {"fleet": "m1"}, "b": {"fleet": "m2"}}
        assert [tuple(machine) for machine in await pool.machines()] == [
            ("m1", small, {"mem": 10, "merge": 1}, ["a"]),
            ("m2", large, {"mem": 10, "merge": 0}, ["b"]),
        ]
    third = await queued(pool, pool.acquire(small, avoid=["m2"], request_id="c"))
    assert (await pool.explain("c")).details["machine"] == "m1"
    await pool.set(machines={"m1": None, "m3": small})
    assert (await third).machine == "m3"


async def test_another_client_takes_over_a_grant_and_a_request(memory_cluster, kv):
    """As a scheduler does after the one before it has failed: both keep a lease alive, under one id."""
    pool, failing = kv.pool("fleet"), memory_cluster.connect()
    await pool.create(machines={"m1": GPU})
    async with kv.lease(10, shared_id=4711) as lease:
        theirs = await failing.lease(10, shared_id=4711).__aenter__()
        granted = await failing.pool("fleet").acquire(GPU, request_id="a", lease=theirs)
        await failing.close()
        again = await pool.acquire(GPU, request_id="a", lease=lease, max_run=60)
        assert (again.token, again.machine) == (granted.token, "m1")
        first = await queued(pool, pool.acquire(GPU, request_id="b", weight=1, lease=lease))
        second = asyncio.create_task(pool.acquire(GPU, request_id="b", weight=5, lease=lease))
        while (await pool.explain("b")).weight != 5:
            assert not second.done()
        await again.release()
        assert (await first).token == (await second).token
