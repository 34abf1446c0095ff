"""Clients that die by SIGKILL: what they held is free when the time that the cluster has given them is over, and not
before.
"""

import asyncio
import json
import sys
import time

import pytest

import raftkv
from tests.contract.support import wait_until

pytestmark = pytest.mark.integration

TTL_S = 5.0
FREE_DEADLINE_S = 30.0


async def take_one_of_each(kv):
    """Yields the name of each, and what has to be kept: a claim that is dropped ends."""
    for name, held in {
        "lock": kv.lock("lock", ttl=TTL_S),
        "reader": kv.lock("reader", ttl=TTL_S, shared=True),
        "semaphore": kv.semaphore("semaphore", 3, weight=2, ttl=TTL_S),
        "election": kv.election("election", ttl=TTL_S).lead("me"),
        "meeting": kv.double_barrier("meeting", 1, ttl=TTL_S),
    }.items():
        yield name, (held, await held.__aenter__())
    twice = kv.lock("reentrant", ttl=TTL_S, reentrant=True)
    yield "reentrant", (twice, await twice.acquire(), await twice.acquire())
    lease = await kv.lease(TTL_S).__aenter__()
    yield "gate", (lease, await kv.barrier("gate").close(lease=lease.id))
    group = kv.group("group", ttl=TTL_S)
    yield "group", (group, await group.join("x"))
    store = kv.rendezvous("run", 1, ttl=TTL_S)
    yield "rendezvous", (store, await store.set("address", "x"))
    await kv.pool("pool").create({"gpu": 2})
    yield "pool", await kv.pool("pool").acquire({"gpu": 2}, ttl=TTL_S)
    await kv.queue("queue").put("x")
    yield "queue", await kv.queue("queue", ttl=TTL_S).claim()
    for name, workers in (("job", 1), ("gang", 2)):
        jobs = kv.jobs(name, ttl=TTL_S)
        await jobs.submit("x", workers=workers)
        yield name, await asyncio.gather(*(jobs.claim() for _ in range(workers)))


async def hold_everything(endpoints):
    """The program that is killed: it holds one of each, under a lease each, and goes on for good."""
    leases, kept = {}, []
    async with raftkv.connect(endpoints, timeout=20) as kv:
        async for name, held in take_one_of_each(kv):
            (leases[name],) = {*await kv.leases()} - {*leases.values()}
            kept.append(held)
        print(json.dumps(leases), flush=True)
        await asyncio.Event().wait()


async def next_item(kv):
    assert (await kv.queue("queue").claim()).attempt == 2


async def next_job(jobs, workers):
    claims = await asyncio.gather(*(jobs.claim() for _ in range(workers)))
    assert [claim.job.attempt for claim in claims] == [2] * workers


async def nobody_there(kv):
    async for members in kv.group("group").changes():
        if not members:
            return


NEXT = {
    "lock": lambda kv: kv.lock("lock").acquire(),
    "reader": lambda kv: kv.lock("reader").acquire(),
    "semaphore": lambda kv: kv.semaphore("semaphore", 3, weight=2).acquire(),
    "election": lambda kv: kv.election("election").campaign("next"),
    "meeting": lambda kv: kv.double_barrier("meeting", 1).enter(),
    "reentrant": lambda kv: kv.lock("reentrant").acquire(),
    "gate": lambda kv: kv.barrier("gate").wait(),
    "group": nobody_there,
    "rendezvous": lambda kv: kv.wait_for(["rdzv/run/1/k/address"], until="deleted", timeout=60),
    "pool": lambda kv: kv.pool("pool").acquire({"gpu": 1}),
    "queue": next_item,
    "job": lambda kv: next_job(kv.jobs("job"), 1),
    "gang": lambda kv: next_job(kv.jobs("gang"), 2),
}
"""Each returns once the next one can have it."""


async def test_recipes_of_a_killed_holder_are_freed_at_expiry_and_not_before(healthy, start):
    """A holder of every recipe, and one who waits for each.

    What counts is the last renewal that the cluster has seen.
    """
    holder = start(sys.executable, __file__, healthy.endpoints)
    wait_until(lambda: holder.log_text().endswith("}\n"), "all to be held", deadline_s=30, seen=holder.log_text)
    leases, freed_at = json.loads(holder.log_text()), {}

    async def wait_for(recipe):
        await NEXT[recipe](kv)
        freed_at[recipe] = time.monotonic()

    async with raftkv.connect(healthy.endpoints, timeout=20) as kv, asyncio.timeout(FREE_DEADLINE_S + TTL_S):
        waiting = asyncio.gather(*map(wait_for, leases))
        await outlive(kv, leases)
        assert not freed_at, "freed under a living holder"
        asked_at = time.monotonic()  # and not after the kill: on a busy machine a lease may be over by then
        left = await asyncio.gather(*(kv.lease_ttl(lease) for lease in leases.values()))
        earliest_at = {recipe: asked_at + each.remaining for recipe, each in zip(leases, left, strict=True)}
        holder.kill()
        await waiting
    early = {recipe: at - earliest_at[recipe] for recipe, at in freed_at.items() if at < earliest_at[recipe] - 0.1}
    assert not early, f"freed so many seconds too early: {early}"
    assert freed_at.keys() == NEXT.keys()


async def outlive(kv: raftkv.AsyncClient, leases: dict[str, int]) -> None:
    """Until all have been renewed: each has more time left than nobody could have without."""
    ends_at = time.monotonic() + TTL_S
    while time.monotonic() < ends_at:
        left = [(await kv.lease_ttl(lease)).remaining for lease in leases.values()]
        assert min(left) > 0
        await asyncio.sleep(0.1)


if __name__ == "__main__":
    asyncio.run(hold_everything(*sys.argv[1:]))
