"""Both real clients with slow answers, slow disks and a slow follower, and the outages that slowness resembles."""

import asyncio
from functools import partial

import pytest

from raftkv.client.sansio.endpoints import ClusterView
from tests.sim.networks.scenario import CLIENTS, Broken
from tests.sim.networks.slowness import Holder, Stage, require_healthy_latency

both_clients = pytest.mark.parametrize("client", CLIENTS)


@pytest.mark.parametrize("seed", [0, 2, 3, 10, 12, 19, 22, 185])
def test_slow_answers_cost_no_lock(seed):
    Holder(seed).check()


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_slow_answers_of_any_strength_cost_no_lock(first):
    for seed in range(first, first + 50):
        Holder(seed).check()


def test_a_client_that_forgets_its_timeouts_is_caught(monkeypatch):
    monkeypatch.setattr(ClusterView, "on_unanswered", lambda *arguments: None)
    with pytest.raises(Broken, match=r"^lock:"):
        Holder(19).check()


def test_in_a_silent_outage_locks_are_at_risk_on_time_and_outlast_it():
    stage = Stage(1, "asyncio", tick_ms=500)

    async def program():
        locks = [stage.kv.lock(name, ttl=30) for name in "abc"]
        began = stage.loop.time()
        for lock in locks:
            await lock.acquire()
            await asyncio.sleep(2)
        stage.topology.unreachable.update(stage.topology.machines)
        for number, lock in enumerate(locks):
            await lock.at_risk.wait()
            assert stage.loop.time() - began == pytest.approx(15 + 2 * number, abs=0.2)
        await asyncio.sleep(8)
        stage.topology.unreachable.clear()
        await asyncio.sleep(10)
        assert not any(lock.lost.is_set() for lock in locks)

    stage.run(program)


def test_a_silent_leader_does_not_put_a_lock_at_risk():
    stage = Stage(1, "asyncio")

    async def program():
        lock = stage.kv.lock("a", ttl=10)
        await lock.acquire()
        await asyncio.sleep(5)
        stage.topology.unreachable.add(stage.leader())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lock.at_risk.wait(), 15)

    stage.run(program)


@both_clients
@pytest.mark.parametrize("network", ["direct", "tunnel"])
def test_writes_that_take_most_of_their_timeout_succeed(client, network):
    stage = Stage(1, client, network, tick_ms=1000)

    async def program():
        for count, sync_s in enumerate((0, 1.5, 3.1, 4.5), 1):
            for machine in stage.topology.machines:
                machine.extra_sync_us = int(sync_s * 1e6)
            assert await stage.call(stage.kv.increment, "counter") == count
            assert await stage.call(stage.kv.get, "counter") == b"%d" % count
            await asyncio.sleep(10)

    stage.run(program)


@both_clients
@pytest.mark.parametrize(
    ("verb", "has_led", "pause_s"),
    [
        ("get", True, 0.6),
        ("get", True, 0.15),
        ("get", False, 0.45),
        ("increment", False, 0.45),
        ("lease_keep_alive_once", True, 0.6),
    ],
)
def test_a_slow_follower_at_the_first_endpoint_is_left(client, verb, has_led, pause_s):
    stage = Stage(1, client, tick_ms=250)
    slow, healthy, _ = stage.topology.machines

    async def lead(machine):
        stage.leader().process.transfer(machine.node_id)
        await asyncio.sleep(2)
        assert stage.leader() is machine

    async def program():
        await lead(slow if has_led else healthy)
        if not has_led:
            stage.starve(slow, pause_s)
        argument = (await stage.call(stage.kv.lease_grant, 60)).id if verb == "lease_keep_alive_once" else "key"
        call = partial(stage.call, getattr(stage.kv, verb), argument)
        if has_led:
            await call()
            await lead(healthy)
            stage.starve(slow, pause_s)
        await require_healthy_latency(stage, call)

    stage.run(program)
