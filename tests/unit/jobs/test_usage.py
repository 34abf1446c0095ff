"""The usage of a queue equals the sum of its attempts, however they end and whatever happens to the cluster."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import date
from itertools import pairwise
from types import SimpleNamespace

import pytest

from raftkv.client.recipes import queue_search
from raftkv.errors import InvalidRequest, RaftKVError
from raftkv.jobs.model.tenants import chosen_field
from raftkv.jobs.queries.usage_report import queues_with_usage, report
from raftkv.jobs.storage import usage
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM
from raftkv_cli.jobs.work.attempt import Attempt, Setup
from raftkv_cli.jobs.work.supervisor import Ending
from tests.support.cases import first_quick
from tests.support.outages import outage, until_state
from tests.unit.client.recipes.faults import TTL_S, Fault, at_each_request
from tests.unit.jobs.fleet.simulated import in_virtual_time

DAY = date(2023, 11, 14)
UNTIL_MIDNIGHT_S = 6400
HAS = {"gpu": 8, "model": "a100"}


@pytest.fixture
def jobs(kv):
    return kv.jobs("jobs", worker="w", resources=HAS)


async def totals(jobs):
    found = Counter()
    for row in await jobs.usage():
        found[row.resource] += row.seconds
    return dict(found)


async def run_one(jobs, cluster, seconds, **options):
    await jobs.submit("x", **{"resources": {"gpu": 2}, **options})
    claim = await jobs.claim(0)
    cluster.advance(seconds)
    return await claim.complete()


async def records(kv):
    return (await kv.range(prefix="jobs/raftkv.usage/new/")).count


def gpu_seconds(job):
    attempts = [(begin, end) for begin, end in pairwise(job.history) if begin["state"] == "running"]
    return sum(job.resources["gpu"] * (end["when"] - begin["when"]) for begin, end in attempts)


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("end", ["complete", "fail", "nack", "cancel", "cancel all", "limit", "killed"])
async def test_each_end_of_an_attempt_counts_once(jobs, memory_cluster, end, is_full):
    await jobs.submit("x", job_id="a", resources={"gpu": 2, "model": "a100"}, run_limit=29.5 * (end == "limit"))
    claim = await jobs.claim(0)
    memory_cluster.advance(10)
    await claim.heartbeat("half")
    assert await jobs.usage() == []
    memory_cluster.answer([ALARM, 0, 1, NOSPACE, is_full])
    memory_cluster.advance(20)
    if end == "killed":
        memory_cluster.end_lease(claim._lease.id)
    await {
        "complete": claim.complete,
        "fail": lambda: claim.fail("no"),
        "nack": claim.nack,
        "cancel": lambda: jobs.cancel("a"),
        "cancel all": lambda: jobs.change_all("cancel", state="running"),
    }.get(end, jobs.reap)()
    await jobs.reap()
    await usage.fold(jobs.kv, b"jobs/")
    expected = gpu_seconds(await jobs.show("a"))
    assert 60 <= expected < 61
    assert await jobs.usage() == [(DAY, "", "gpu", pytest.approx(expected, abs=1e-4))]


async def test_a_job_without_numbers_writes_nothing(jobs, memory_cluster, kv):
    await run_one(jobs, memory_cluster, 5, resources=None)
    await run_one(jobs, memory_cluster, 5, resources={"model": "a100", "gpu": 0})
    assert (await kv.range(prefix="jobs/raftkv.usage/")).count == 0


async def test_the_amounts_of_the_attempt_and_all_workers_count(jobs, memory_cluster):
    table = jobs._table
    job = await jobs.submit("x", workers=3)
    begun = job.begun(["a", "b", "c"], "a")
    begun.history[-1]["amounts"] = {"cpu": 1, "gpu": 2}
    await table.write(job, begun)
    memory_cluster.advance(10)
    await jobs.cancel(job.id)
    assert await totals(jobs) == pytest.approx({"cpu": 30, "gpu": 60}, abs=0.1)  # each request takes a millisecond


async def test_days_are_split_and_a_long_attempt_is_folded_in_steps(jobs, memory_cluster, kv):
    job = await jobs.submit("x", resources={"gpu": 2})
    begun = job.begun(["a"], "a")
    begun.history[-1]["when"] -= 100 * usage.DAY_S
    await jobs._table.write(job, begun)
    await jobs.cancel(job.id)
    await jobs.remove(job.id)
    before = await jobs.usage()
    expected = [UNTIL_MIDNIGHT_S, *[86_400] * 99, 86_400 - UNTIL_MIDNIGHT_S]
    assert [row.seconds / 2 for row in before] == pytest.approx(expected, abs=0.01)
    for _ in range(2):
        assert await jobs.usage() == before
        assert await jobs.usage(since=DAY) == before[-1:]
        assert await jobs.usage(since="2023-11-12", until="2023-11-13") == before[-3:-1]
        await usage.fold(kv, b"jobs/")
    assert await records(kv) == 0
    with pytest.raises(InvalidRequest, match="since must be a date"):
        await jobs.usage(since=7)


@pytest.mark.slow
async def test_records_stay_few_also_behind_foreign_keys(jobs, memory_cluster, kv):
    for number in range(40):
        await kv.put(f"jobs/raftkv.usage/new/0-{number}", ["", "[]", '{"tenant": 1}'][number % 3])
    ended = [await run_one(jobs, memory_cluster, 1) for _ in range(80)]
    assert 40 <= await records(kv) < 40 + 50
    assert await totals(jobs) == {"gpu": pytest.approx(sum(map(gpu_seconds, ended)), abs=1e-3)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [Fault("answer lost", 2.5), Fault("request lost", 10), Fault("quota", 2.5), Fault("cancel")], ids=str
)
def test_a_fault_at_any_request_neither_loses_nor_doubles_an_attempt(monkeypatch, fault):
    async def scenario(world):
        other = world.connect().jobs("jobs")
        await other.submit("x", job_id="a", resources={"gpu": 2})

        async def work():
            jobs = world.victim.jobs("jobs", ttl=TTL_S, resources=HAS)
            for fails in (True, False):
                with suppress(RaftKVError):
                    claim = await jobs.claim(5)
                    await asyncio.sleep(0.5)
                    await (claim.fail("no") if fails else claim.complete())
                await asyncio.gather(usage.fold(world.victim, b"jobs/"), usage.fold(other.kv, b"jobs/"))

        world.target = asyncio.create_task(work())
        await asyncio.wait([world.target])
        assert world.target.cancelled() or world.target.result() is None
        await world.settle()
        await other.change_all("cancel", state="running")
        assert (await totals(other)).get("gpu", 0) == pytest.approx(gpu_seconds(await other.show("a")), abs=1e-4)

    assert at_each_request(monkeypatch, fault, scenario) > 8


async def test_the_report_ranks_the_tenants_of_all_queues(kv, memory_cluster, monkeypatch):
    monkeypatch.setattr(queue_search, "PAGE_KEYS", 10)
    for name, user, seconds in (("a/x", "ann", 1), ("a/x/y", "bob", 5), ("b", "ann", 2)):
        await run_one(
            memory_cluster.connect(user=user, password="secret").jobs(name, resources=HAS), memory_cluster, seconds
        )
    await kv.jobs("b").submit_all(["x"] * 300)
    pages, read = [], queue_search.read
    monkeypatch.setattr(queue_search, "read", lambda *arguments: pages.append(1) or read(*arguments))
    read_range = type(kv).range
    monkeypatch.setattr(type(kv), "range", lambda *words, **options: pages.append(1) or read_range(*words, **options))
    prefixes = await queues_with_usage(kv)
    assert prefixes == [b"a/x/", b"a/x/y/", b"b/"]
    assert len(pages) < 15, "the jobs are skipped"
    assert (await report(kv, prefixes, DAY))["tenants"] == [
        {"tenant": "bob", "seconds": {"gpu": pytest.approx(10, abs=0.1)}},
        {"tenant": "ann", "seconds": {"gpu": pytest.approx(6, abs=0.1)}},
    ]


@pytest.mark.slow
@in_virtual_time
async def test_a_machine_counts_a_core_by_default_and_whole_gpus(site):
    await site.jobs.submit("10", tenant="ann")
    await site.jobs.submit("10", tenant="bob", resources={"gpu": 1.5})
    site.add("m", {"cpu": 4, "gpu": 4})
    await asyncio.sleep(15)
    found = {(row.tenant, row.resource): row.seconds for row in await site.jobs.usage()}
    assert found == pytest.approx({("ann", "cpu"): 10, ("bob", "gpu"): 20}, abs=0.5)


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("end", first_quick(["complete", "fail", "nack"]))
async def test_an_outage_that_delays_the_report_is_not_work(kv, memory_cluster, end, is_applied):
    jobs = kv.jobs("jobs", ttl=300, resources=HAS)
    await jobs.submit("x", job_id="a", resources={"gpu": 2})
    claim = await jobs.claim(0)
    memory_cluster.advance(6)
    outage(memory_cluster, kv, 20, is_applied=is_applied)
    await (claim.fail("no") if end == "fail" else getattr(claim, end)())
    job = await jobs.show("a")
    assert len(job.history) == 4
    assert (await totals(jobs))["gpu"] == pytest.approx(gpu_seconds(job)) == pytest.approx(12, abs=0.1)


async def test_an_outage_that_delays_the_log_of_a_failed_command_is_not_work(kv, memory_cluster, tmp_path):
    async def run_command(words):
        memory_cluster.advance(6)
        outage(memory_cluster, kv, 20)
        return Ending(problem="it has failed")

    jobs = kv.jobs("jobs", ttl=300, resources=HAS)
    await jobs.submit("x", job_id="a", resources={"gpu": 2})
    setup = Setup("m", "m:1", str(tmp_path), tmp_path, {}, 1, "", asyncio.Event(), print)
    started = SimpleNamespace(queue="jobs", devices=[], claim=await jobs.claim(0), validities=lambda: [(300, 300)])
    attempt = Attempt(setup, started)
    attempt._supervised = run_command
    await attempt.run()
    job = await jobs.show("a")
    assert "it has failed" in job.error and job.logs
    assert (await totals(jobs))["gpu"] == pytest.approx(gpu_seconds(job)) == pytest.approx(12, abs=0.1)


async def test_an_outage_before_an_interrupted_claim_is_given_back_is_not_work(kv, memory_cluster):
    jobs, observer = kv.jobs("jobs", ttl=300, resources=HAS), memory_cluster.connect().jobs("jobs")
    await jobs.submit("x", job_id="a", resources={"gpu": 2})
    with suppress(asyncio.CancelledError):
        async with await jobs.claim(0):
            memory_cluster.advance(6)
            outage(memory_cluster, kv, 20)
            raise asyncio.CancelledError
    await until_state(observer, "a", "queued")
    assert (await totals(observer))["gpu"] == pytest.approx(12, abs=0.1)


async def test_a_team_is_summed_and_its_users_stay_apart_through_folds(jobs, memory_cluster, kv):
    async def run_as(user, chosen, seconds):
        job = await jobs.submit("x", resources={"gpu": 1})
        begun = job.begun(["w"], "w")
        begun.history[0]["user"] = user
        begun.history[-1] |= chosen_field(begun, chosen)
        await jobs._table.write(job, begun)
        memory_cluster.advance(seconds)
        await jobs.cancel(job.id)

    async def seconds_by(by):
        return {row.tenant: round(row.seconds) for row in await jobs.usage(by=by)}

    for times in (1, 2):
        for attempt in [("ann", "speech", 10), ("bob", "speech", 20), ("ann", "", 5)]:
            await run_as(*attempt)
        for _ in range(2):
            assert await seconds_by("tenant") == {"speech": 30 * times, "ann": 5 * times}
            assert await seconds_by("owner") == {"ann": 15 * times, "bob": 20 * times}
            await usage.fold(kv, b"jobs/")
        assert await records(kv) == 0
    with pytest.raises(InvalidRequest, match="by must be 'tenant' or 'owner'"):
        await jobs.usage(by="day")
