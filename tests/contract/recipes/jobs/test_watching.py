"""A controller sees the jobs and then every change without a gap, and a wait can have a timeout."""
# ruff: noqa: F811 (the fixtures are imported)

import asyncio

import pytest

import raftkv
from raftkv import NewJob
from raftkv.errors import NotAcquired, Unreachable
from tests.contract.recipes.jobs.sweeps import RUN, other  # noqa: F401
from tests.contract.support import compact, intercept, settle


async def take(changes, count):
    async with asyncio.timeout(30):
        return [(job.id, job.state) for job in [await anext(changes) for _ in range(count)]]


async def test_a_watch_starts_at_its_call_and_replays_nothing(jobs):
    await jobs.submit("x", job_id="old")
    changes = jobs.watch()
    await jobs.submit("x", job_id="new")
    assert await take(changes, 1) == [("new", "queued")]


async def test_a_list_that_overtakes_the_start_of_a_watch_leaves_no_gap(kv, jobs, other):
    await jobs.submit("x", job_id="a")
    program, is_cancelled = asyncio.current_task(), asyncio.Event()

    async def delay_other_tasks(command, send):
        if asyncio.current_task() is not program:
            await is_cancelled.wait()
        return await send()

    intercept(kv, delay_other_tasks)
    changes = jobs.watch()
    assert [job.state for job in await jobs.list()] == ["queued"]
    await other.cancel("a")
    is_cancelled.set()
    await settle()
    assert await take(changes, 1) == [("a", "cancelled")]


def test_the_blocking_client(raftkv_cluster):
    with raftkv.Client() as kv, kv.jobs("train") as jobs:
        jobs.submit("x", job_id="a")
        changes = jobs.watch()
        with pytest.raises(NotAcquired):
            jobs.wait("a", timeout=0.1)
        jobs.cancel("a")
        jobs.submit("x", job_id="b")
        assert next(changes) == next(jobs.watch(existing=True)) == jobs.wait("a", timeout=0)


def test_a_blocking_watch_can_be_made_during_an_outage(raftkv_cluster):
    with raftkv.Client(timeout=0.1) as kv, kv.jobs("train") as jobs:
        raftkv_cluster.disconnect(kv)
        changes = jobs.watch()
        raftkv_cluster.reconnect(kv)
        assert not jobs.list()
        jobs.submit("x", job_id="a")
        assert next(changes).id == "a"


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("outage_s", [3, 140])
async def test_changes_and_removals_arrive_after_an_outage(memory_cluster, kv, jobs, other, outage_s, is_compacted):
    await other.submit_all(NewJob("x", job_id=name) for name in "abcd")
    removed = []
    changes = jobs.watch(existing=True, on_removed=removed.append)
    assert sorted(await take(changes, 4)) == [(name, "queued") for name in "abcd"]
    missed = [*((name, "cancelled") for name in ("a" if is_compacted else "abc")), ("c", "queued")]
    taking = asyncio.create_task(take(changes, len(missed)))
    await settle()
    memory_cluster.disconnect(kv)
    for name in "abc":
        await other.cancel(name)
    for name in "bc":
        await other.remove(name)
    await other.submit("again", job_id="c")
    if is_compacted:
        await compact(other.kv)
    memory_cluster.advance(outage_s)
    memory_cluster.reconnect(kv)
    assert await taking == missed
    await other.cancel("d")
    assert (await take(changes, 1), sorted(removed)) == ([("d", "cancelled")], ["b", "c"])


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_jobs_change_while_the_existing_ones_are_read(jobs, is_compacted):
    await jobs.submit_all(NewJob("x", job_id=f"{number:03}") for number in range(510))
    changes = jobs.watch(existing=True)
    seen = await take(changes, 1)
    await jobs.cancel("000")
    await jobs.cancel("509")
    if is_compacted:
        await compact(jobs.kv)
    seen += await take(changes, 510 if is_compacted else 511)
    assert len(set(seen)) == len(seen) and dict(seen) == {job.id: job.state for job in await jobs.list()}
    await jobs.cancel("001")
    assert await take(changes, 1) == [("001", "cancelled")]


@pytest.fixture(params=["a", "by-id", "by-label", "all"])
async def wait(request, jobs):
    """Each kind of wait, as a function of its timeout."""
    await jobs.submit_all(NewJob("x", job_id=name, labels=RUN) for name in "ab")
    await jobs.submit("x", job_id="by-id", follows=["a"])
    await jobs.submit("x", job_id="by-label", follows_labels=RUN)
    if request.param == "all":
        return lambda timeout: jobs.wait_all(labels=RUN, timeout=timeout)
    return lambda timeout: jobs.wait(request.param, timeout)


async def test_a_wait_times_out_or_returns_early(memory_cluster, other, wait):
    with pytest.raises(NotAcquired):
        await wait(0)
    short, long = asyncio.create_task(wait(60)), asyncio.create_task(wait(86_400))
    await settle()
    assert not short.done()
    memory_cluster.advance(60)
    with pytest.raises(NotAcquired):
        await short
    for state in ("submitted", "queued"):
        await other.change_all("cancel", state=state)
    assert await asyncio.wait_for(long, 30) == await wait(0)


async def test_a_timeout_in_an_outage_does_not_say_that_the_job_is_unfinished(memory_cluster, kv, wait):
    waiting = asyncio.create_task(wait(60))
    await settle()
    memory_cluster.disconnect(kv)
    memory_cluster.advance(60)
    with pytest.raises(Unreachable):
        await waiting
