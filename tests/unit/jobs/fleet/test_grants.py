"""Machines with a pool: a job starts only with a grant."""

import asyncio
import re
from collections import Counter
from random import Random

import pytest

from raftkv.jobs.placement.pool_order import ASKING_MAX
from raftkv.jobs.queries.explain import short_reasons
from raftkv.jobs.queries.pool_requests import jobs_by_request
from raftkv.jobs.storage.table import JobTable

from .machines import GPUS, job, with_machines
from .simulated import in_virtual_time, live


async def pool_of(site, capacity=None, **settings):
    pool = site.kv.pool("p")
    await pool.create(capacity, **settings)
    return pool


@in_virtual_time
async def test_a_job_over_its_quota_holds_no_machine(site):
    pool = await pool_of(site, {"gpu": 8}, quotas={"speech": {"gpu": 4}})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job(f"s{n}", 20, gpu=4, tenant="speech") for n in range(30)])
    await asyncio.sleep(2)
    await site.jobs.submit_all([job("v", gpu=4, tenant="vision")])
    await asyncio.sleep(2)
    assert site.places() == {"s0": "a", "v": "a"}
    assert (await site.jobs.show("s1")).state == "queued"
    assert re.search("its request job-.* is over the quota of its tenant", await site.jobs.explain("s1"))
    assert await site.jobs.explain("s2") == (
        "It waits for a grant of pool p, behind other jobs like it. "
        "The request for the first one is over the quota of its tenant."
    )
    assert Counter(request.state for request in await pool.queue()) == {"granted": 2, "waiting": 1}
    await site.until(lambda: site.places() == {"s1": "a", "v": "a"}, 20)


@in_virtual_time
async def test_a_job_is_said_to_wait_only_behind_an_earlier_request_of_its_class(site):
    await pool_of(site, {"gpu": 8}, quotas={"ann": {"gpu": 3}}, classes={"urgent": 100})
    await site.jobs.submit_all([job("runs", gpu=2, cpu=GPUS["cpu"], tenant="ann")])
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("asks", gpu=2, tenant="ann"), job("later", gpu=3, tenant="ann")])
    await asyncio.sleep(2)
    assert "behind another job of its owner, whose request to pool p is over" in await site.jobs.explain("later")
    await site.jobs.submit_all([job(f"v{n}", gpu=1, cpu=8, tenant="ann", priority_class="urgent") for n in range(2)])
    await asyncio.sleep(2)
    assert await site.jobs.explain("v1") == "It waits for cpu=8, gpu=1 on a, behind the jobs that come before it."


@in_virtual_time
async def test_a_tenant_that_holds_nothing_is_next_although_the_other_one_then_holds_nothing_too(site):
    await pool_of(site, {"gpu": 8}, share=True)
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job(f"ann{n}", 2, gpu=8, tenant="ann", priority=5) for n in range(3)])
    await asyncio.sleep(1)
    await site.jobs.submit_all([job("bob", 2, gpu=8, tenant="bob")])
    await site.until(lambda: len(site.runs) == 3)
    assert [run.id for run in site.runs] == ["ann0", "bob", "ann1"]


@in_virtual_time
async def test_two_tenants_that_alternate_do_not_keep_out_a_third(site):
    await pool_of(site, {"gpu": 8}, share=True)
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job(f"{who}{n}", 2, gpu=8, tenant=who) for n in range(4) for who in ("ann", "bob")])
    await asyncio.sleep(1)
    await site.jobs.submit_all([job("eve", 2, gpu=8, tenant="eve")])
    await site.until(lambda: len(site.runs) == 3)
    assert [run.id for run in site.runs] == ["ann0", "bob0", "eve"]


@in_virtual_time
async def test_jobs_and_other_requests_share_a_pool(site):
    pool = await pool_of(site, {"gpu": 8}, classes={"urgent": 100})
    await with_machines(site, "a", pool="p")
    async with pool.acquire({"gpu": 8}):
        await site.jobs.submit_all([job("plain", 3, gpu=8)])
        await asyncio.sleep(1)
        await site.jobs.submit_all([job("urgent", 3, gpu=8, priority_class="urgent"), job("uncounted", 1)])
        await asyncio.sleep(3)
        assert [run.id for run in site.runs] == ["uncounted"]
    await site.jobs.wait("plain")
    assert [run.id for run in site.runs] == ["uncounted", "urgent", "plain"]
    await asyncio.sleep(1)
    assert await pool.queue() == []


@in_virtual_time
async def test_the_jobs_of_an_owner_start_in_about_their_order_and_refused_ones_hold_up_none(site):
    await pool_of(site, {"gpu": 8}, quotas={"*": {"gpu": 4}})
    refused = [job(f"refused{n}", gpu=8) for n in range(2 * ASKING_MAX)]
    await site.jobs.submit_all([*refused, *(job(str(n), 1, gpu=1) for n in range(60)), job("last", 1, gpu=2)])
    await with_machines(site, "a", pool="p")
    await site.jobs.wait("last")
    assert [run.id for run in site.runs].index("last") >= 60 - ASKING_MAX


@in_virtual_time
async def test_the_requests_of_cancelled_jobs_are_withdrawn(site):
    pool = await pool_of(site, {"gpu": 8, "jobs": 1})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job(str(n), labels={"sweep": "s"}) for n in range(4)])
    await asyncio.sleep(2)
    assert [request.state for request in await pool.queue()] == ["granted", "waiting"]
    await site.jobs.change_all("cancel", labels={"sweep": "s"})
    await asyncio.sleep(2)
    assert await pool.queue() == []
    assert await site.kv.get_prefix("q/raftkv.fleet/g/") == []


@in_virtual_time
async def test_a_job_that_no_machine_can_do_takes_no_grant(site):
    pool = await pool_of(site, {"gpu": 64})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("large", gpu=16), job("several", gpu=1, workers=2)])
    await asyncio.sleep(2)
    assert await pool.queue() == []
    assert await site.jobs.explain("large") == "No worker has what it needs: gpu=16."
    assert await site.jobs.explain("several") == "It needs 2 machines at once, and only 1 can do it."


@in_virtual_time
async def test_a_refused_job_says_why_and_starts_when_the_pool_is_changed(site):
    pool = await pool_of(site, {"gpu": 8}, quotas={"speech": {"gpu": 2}})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("x", gpu=4, tenant="speech"), job("y", gpu=1, priority_class="typo")])
    await asyncio.sleep(3)
    assert await site.jobs.explain("x") == (
        "Pool p gives it no grant: tenant 'speech' may have 2 of gpu in pool 'p', not 4."
    )
    assert await site.jobs.explain("y") == "Pool p gives it no grant: pool 'p' has no class 'typo'."
    await pool.set(quotas={"speech": {"gpu": 4}})
    await site.until(lambda: "x" in site.places(), 15)


@in_virtual_time
async def test_the_next_placer_takes_over_the_requests(site):
    pool = await pool_of(site, {"gpu": 8})
    await with_machines(site, "a", pool="p")
    await with_machines(site, "b", pool="p")
    async with pool.acquire({"gpu": 8}):
        await site.jobs.submit_all([job(str(n), gpu=4) for n in range(3)])
        await asyncio.sleep(2)
        before = [request.id for request in await pool.queue()]
        await site.kill("a")
        await asyncio.sleep(15)
        assert [request.id for request in await pool.queue()] == before
    await site.until(lambda: site.places() == {"0": "b", "1": "b"}, 3)


@in_virtual_time
async def test_the_grant_of_a_job_for_several_machines_lasts_until_the_last_one_has_ended(site):
    pool = await pool_of(site, {"gpu": 16})
    await with_machines(site, "a", "b", pool="p")
    await site.jobs.submit_all([job("x", 5, gpu=8, workers=2)])
    await site.until(lambda: len(site.running) == 2)
    assert (await pool.info()).used == {"gpu": 16}
    site.end(site.running[0])
    await asyncio.sleep(2)
    assert (await pool.info()).used == {"gpu": 16}
    await site.jobs.wait("x")
    await asyncio.sleep(1)
    assert await pool.queue() == []


@in_virtual_time
async def test_a_job_is_told_of_the_pools_run_limit(site):
    await pool_of(site, {"gpu": 8}, max_run=10, grace=5)
    await with_machines(site, "a", "b", pool="p")
    await site.jobs.submit_all([job("x", gpu=8, attempts=1), job("y", gpu=8)])
    await asyncio.sleep(2)
    assert "It starts in 14 s at the latest" in await site.jobs.explain("y")
    assert (await site.jobs.wait("x")).state == "failed"
    reason, is_lost, seconds = site.runs[0].interruption
    assert (reason, is_lost, round(seconds)) == ("it has reached the max_run of the pool", False, 5)


@in_virtual_time
async def test_a_job_without_room_holds_no_grant_and_its_run_limit_counts_from_its_start(site):
    pool = await pool_of(site, {"gpu": 16}, max_run=20)
    await with_machines(site, "a", "b", pool="p")
    await site.jobs.submit_all([job("1", 17, gpu=6), job("2", 17, gpu=6), job("x", 12, gpu=4, attempts=1, tenant="t")])
    await asyncio.sleep(2)
    assert ((await pool.info()).used, len(site.running)) == ({"gpu": 12}, 2)
    assert (await site.jobs.wait("x")).state == "succeeded"


@in_virtual_time
async def test_a_pool_with_machines_chooses_among_those_that_are_present(site):
    await pool_of(site, machines={"absent": {"gpu": 2}, "a": {"gpu": 8}, "b": {"gpu": 4}})
    await with_machines(site, "a", "b", pool="p")
    await site.jobs.submit_all([job(str(n), gpu=2) for n in range(7)] + [job("several", gpu=1, workers=2)])
    await asyncio.sleep(3)
    assert site.places() == {"0": "b", "1": "b", "2": "a", "3": "a", "4": "a", "5": "a"}
    assert "has machines" in await site.jobs.explain("several")
    await with_machines(site, "absent", pool="p")
    await site.until(lambda: site.places().get("6") == "absent", 3)


@pytest.mark.parametrize(
    ("seed", "seconds"), [(1, 120), *(pytest.param(n, 2700, marks=pytest.mark.long) for n in (2, 3))]
)
def test_tenants_use_the_machines_by_their_weights(monkeypatch, seed, seconds):
    """Jobs take whole devices, so the smallest tenant gets about 7% more. A long run averages out the rest."""
    weights, chance = {"a": 3, "b": 2, "c": 1}, Random(seed)

    async def scenario(site):
        await pool_of(site, {"gpu": 24}, share=True, tenant_weights=weights)
        for tenant, weight in weights.items():
            sizes = [chance.choice([1, 1, 2]) for _ in range(weight * seconds // 7 + 30)]
            jobs = [job(f"{tenant}{n}", chance.uniform(10, 40), gpu=gpu, tenant=tenant) for n, gpu in enumerate(sizes)]
            await site.jobs.submit_all(jobs)
        await with_machines(site, "m1", "m2", "m3", pool="p")
        await asyncio.sleep(40)
        used = Counter()
        for _ in range(seconds - 40):
            await asyncio.sleep(1)
            for run in site.running:
                used[run.job.tenant] += len(run.started.devices)
        assert used.total() > 0.85 * 24 * (seconds - 40), "the machines are kept busy"
        shares = {tenant: used[tenant] / used.total() for tenant in weights}
        assert shares == pytest.approx({tenant: weight / 6 for tenant, weight in weights.items()}, rel=0.1)

    live(monkeypatch, scenario, seed)


A100, T4 = ({"cpu": 16, "gpu": 4, "model": model} for model in ("a100", "t4"))


@pytest.mark.parametrize("gpus", [1, 4])
@pytest.mark.parametrize("share", [False, True])
def test_jobs_that_wait_for_one_model_leave_the_pool_to_jobs_for_another(monkeypatch, share, gpus):
    async def scenario(site):
        pool = await pool_of(site, {"gpu": 8}, share=share)
        await with_machines(site, "a", resources=A100, pool="p")
        await with_machines(site, "t", resources=T4, pool="p")
        await site.jobs.submit_all([job(f"v{n}", gpu=gpus, model="a100", tenant="vision") for n in range(12)])
        await asyncio.sleep(2)
        assert ((await pool.info()).used, (await pool.info()).waiting) == ({"gpu": 4}, 0)
        await site.jobs.submit_all([job("small", gpu=1, model="t4", tenant="speech")])
        await site.until(lambda: "small" in site.places(), 1)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_an_urgent_job_is_next_although_a_machine_of_the_pool_is_down(site):
    await pool_of(site, {"gpu": 16}, share=True, classes={"urgent": 100})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job(str(n), 5, gpu=4, tenant="vision") for n in range(12)])
    await asyncio.sleep(2)
    await site.jobs.submit_all([job("urgent", gpu=4, tenant="vision", priority_class="urgent")])
    await site.until(lambda: len(site.runs) >= 3, 5)
    assert site.runs[2].id == "urgent"


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize(
    "large",
    [{"cpu": 16}, {"cpu": 16, "tenant": "other"}, {"gpu": 8, "tenant": "other"}],
    ids=["own", "cpu", "gpu"],
)
def test_a_large_job_starts_during_a_sweep(monkeypatch, large, share):
    async def scenario(site):
        await pool_of(site, {"gpu": 8}, share=share)
        await with_machines(site, "a", pool="p")
        await site.jobs.submit_all([job(str(n), 2 + n % 3, gpu=2, cpu=2, tenant="vision") for n in range(40)])
        await asyncio.sleep(3)
        await site.jobs.submit_all([job("large", **{"tenant": "vision", "priority": 100} | large)])
        await site.until(lambda: "large" in site.places(), 10)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_large_job_starts_although_the_small_jobs_behind_it_could_use_up_its_quota(site):
    await pool_of(site, {"gpu": 16}, share=True, quotas={"vision": {"gpu": 8}})
    await with_machines(site, "a", "b", pool="p")
    small = [job(str(n), 2 + n % 3, gpu=2, tenant="vision") for n in range(60)]
    others = [job(f"o{n}", 2 + n % 3, gpu=2, tenant="speech") for n in range(90)]
    await site.jobs.submit_all([*others, *small[:6], job("large", gpu=8, tenant="vision"), *small[6:]])
    await site.until(lambda: "large" in site.places(), 25)


@pytest.mark.parametrize(("queues", "seconds"), [(("q",), 30), (("q", "other"), 120)])
def test_shares_hold_on_one_model_while_another_is_idle(monkeypatch, queues, seconds):
    """With the placers of two queues, the share of single half minutes varies from 0.70 to 0.76."""

    async def scenario(site):
        await pool_of(site, {"gpu": 12}, share=True, tenant_weights={"a": 3, "b": 1})
        for tenant, queue in zip("ab", queues * 2, strict=False):
            jobs = [job(f"{tenant}{n}", 7 + n % 5, gpu=1, model="a100", tenant=tenant) for n in range(30 + seconds)]
            await site.kv.jobs(queue).submit_all(jobs)
        await with_machines(site, "m1", "m2", resources=A100, pool="p", queues=queues)
        await with_machines(site, "t", resources=T4, pool="p", queues=queues)
        await asyncio.sleep(15)
        used = Counter()
        for _ in range(seconds):
            await asyncio.sleep(1)
            used.update(run.job.tenant for run in site.running)
        assert used.total() > 0.9 * 8 * seconds
        assert used["a"] / used.total() == pytest.approx(0.75, abs=0.03)

    live(monkeypatch, scenario)


@pytest.mark.parametrize("blocker", [{"gpu": 2}, {"gpu": 1, "cpu": 16}], ids=["idle GPUs", "no CPUs"])
def test_a_job_that_keeps_its_precedence_does_not_put_its_queue_behind_another_one(monkeypatch, blocker):
    async def scenario(site):
        await pool_of(site, {"gpu": 8}, share=True)
        await with_machines(site, "a", resources=A100, pool="p", queues=("q", "other"))
        await with_machines(site, "t", resources=T4, pool="p", queues=("q", "other"))
        await site.jobs.submit_all([job("long", model="t4", **blocker), job("short", 5, gpu=4, model="a100")])
        await site.until(lambda: len(site.running) == 2)
        await site.jobs.submit_all([job("keeper", gpu=3, cpu=1, model="t4"), job("older", gpu=4, model="a100")])
        await asyncio.sleep(1)
        assert (await site.jobs.explain("older")).startswith("It is the next one on a,")
        await site.kv.jobs("other").submit_all([job("younger", gpu=4, model="a100")])
        await site.until(lambda: len(site.runs) == 3, 10)
        assert site.runs[2].id == "older"

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_large_job_starts_although_the_small_jobs_behind_it_could_use_up_its_share(site):
    await pool_of(site, {"gpu": 8}, share=True)
    await with_machines(site, "a", resources=A100, pool="p")
    # No two jobs finish together, which would let the large job start by chance.
    await site.jobs.submit_all([job(str(n), 8 if n else 4, gpu=2, model="a100", tenant="vision") for n in range(30)])
    await site.until(lambda: len(site.running) == 2)
    await with_machines(site, "t", resources=T4, pool="p")
    await site.jobs.submit_all([job(f"o{n}", s, gpu=2, tenant="speech") for n, s in enumerate([6, 10] + [8] * 28)])
    await site.until(lambda: len(site.running) == 4)
    await site.jobs.submit_all([job("large", gpu=4, model="t4", tenant="vision", priority=100)])
    await site.until(lambda: "large" in site.places(), 25)


@pytest.mark.parametrize("share", [False, True])
def test_a_job_that_waits_for_the_pool_keeps_its_room_from_later_jobs(monkeypatch, share):
    async def scenario(site):
        pool = await pool_of(site, {"gpu": 8}, share=share)
        await with_machines(site, "a", pool="p")
        await site.jobs.submit_all([job("running", gpu=1, cpu=8)])
        await site.until(lambda: site.running)
        async with pool.acquire({"gpu": 7}):
            await site.jobs.submit_all([job("first", gpu=1, cpu=1, priority=10)])
            await asyncio.sleep(0.5)
            await site.jobs.submit_all([job("later", cpu=16)])
            await asyncio.sleep(0.5)
        await site.until(lambda: "first" in site.places(), 1)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_job_that_still_needs_its_grant_is_not_promised_a_start(site):
    await pool_of(site, {"gpu": 8})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("running", gpu=8), job("next", gpu=4)])
    await asyncio.sleep(1)
    assert await site.jobs.explain("next") == (
        "It is the next one on a, and asks pool p for a grant when gpu=4 is free there."
    )


@pytest.mark.parametrize("cpus", [10, 12], ids=["same kind", "other kind"])
def test_a_job_that_does_not_fit_leaves_the_room_to_an_earlier_one_without_a_grant(monkeypatch, cpus):
    async def scenario(site):
        await pool_of(site, {"gpu": 8})
        await with_machines(site, "a", pool="p")
        await site.jobs.submit_all([job("first", cpu=10), job("second", cpu=cpus)])
        await asyncio.sleep(0.5)
        assert site.places() == {"first": "a"}

    live(monkeypatch, scenario)


@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize(
    ("capacity", "quota", "reason"),
    [(16, 16, "would exceed the quota"), (16, 2, "may have 2 of gpu"), (12, 12, "has 12 of gpu in total")],
)
def test_a_job_that_the_pool_would_not_grant_keeps_no_room(monkeypatch, capacity, quota, reason, share):
    async def scenario(site):
        await pool_of(site, {"gpu": capacity}, quotas={"team": {"gpu": quota}}, share=share)
        await with_machines(site, "a", "b", pool="p")
        await site.jobs.submit_all([job("own", 10, gpu=1, tenant="team")])
        await asyncio.sleep(1)
        await site.jobs.submit_all([job("large", gpu=8, workers=2, tenant="team")])
        await asyncio.sleep(1)
        assert reason in await site.jobs.explain("large")
        await site.jobs.submit_all([job("other", 1, gpu=1, tenant="other")])
        await site.until(lambda: "other" in site.places(), 1)
        if quota == 16:
            await site.until(lambda: "large" in site.places(), 10)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_job_whose_quota_becomes_free_does_not_take_the_room_of_an_urgent_one(site):
    await pool_of(site, {"gpu": 8}, quotas={"team": {"gpu": 4}}, classes={"urgent": 100})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("first", 4, gpu=4, tenant="team"), job("second", gpu=4, tenant="team")])
    await asyncio.sleep(1)
    await site.jobs.submit_all([job("urgent", gpu=8, priority_class="urgent")])
    await site.until(lambda: len(site.runs) == 2, 10)
    assert site.runs[1].id == "urgent"


@in_virtual_time
async def test_lists_name_the_job_of_a_request_and_say_in_short_why_jobs_wait(site):
    pool = await pool_of(site, {"gpu": 4}, quotas={"eve": {"gpu": 1}})
    await with_machines(site, "a", pool="p")
    await site.jobs.submit_all([job("runs", gpu=4)])
    await asyncio.sleep(1)
    waiting = [job("asks", gpu=2), job("cores", cpu=17), job("refused", gpu=2, tenant="eve"), job("two", workers=2)]
    await site.jobs.submit_all(waiting)
    await asyncio.sleep(5)
    jobs = await jobs_by_request(site.kv)
    assert [jobs[request.id] for request in await pool.queue()] == [(b"q", "runs"), (b"q", "asks")]
    reasons = await short_reasons(JobTable(site.kv, b"q/"), await site.jobs.list(state="queued"))
    assert reasons.pop("refused").startswith("no grant: tenant 'eve' may have")
    assert reasons == {
        "asks": "waits for a grant of the pool",
        "cores": "no worker has what it needs",
        "two": "needs 2 machines, and only 1 can do it",
    }


async def large_job_at_its_quota(site):
    """The team uses 2 of its 4 GPUs for 20 s, and its job for 4 A100s waits for the quota."""
    await pool_of(site, {"gpu": 16}, quotas={"team": {"gpu": 4}}, share=True)
    for model in ("a100", "t4"):
        await with_machines(site, model, pool="p", resources=GPUS | {"gpu_model": model})
    await site.jobs.submit_all([job("runs", 20, gpu=2, gpu_model="t4", tenant="team")])
    await asyncio.sleep(1)
    await site.jobs.submit_all([job("large", gpu=4, gpu_model="a100", tenant="team")])
    await asyncio.sleep(2)


@pytest.mark.parametrize(
    ("priority", "model", "passes"), [(100, "t4", True), (100, "a100", True), (0, "t4", False), (100, "h100", False)]
)
def test_only_a_higher_priority_gets_the_quota_that_is_idle_for_a_large_job(monkeypatch, priority, model, passes):
    async def scenario(site):
        await large_job_at_its_quota(site)
        await site.jobs.submit_all([job("small", 5, gpu=1, gpu_model=model, tenant="team", priority=priority)])
        await asyncio.sleep(3)
        assert ("small" in site.places()) == passes
        assert "its request job-" in await site.jobs.explain("large")
        await site.until(lambda: "large" in site.places(), 20)

    live(monkeypatch, scenario)


@in_virtual_time
async def test_a_higher_priority_without_room_neither_stops_a_large_job_nor_lets_later_ones_pass_it(site):
    await large_job_at_its_quota(site)
    await site.jobs.submit_all([job("other", 100, gpu=6, cpu=12, gpu_model="t4", tenant="other")])
    await site.until(lambda: "other" in site.places(), 2)
    await site.jobs.submit_all([job("urgent", gpu=1, cpu=12, gpu_model="t4", tenant="team", priority=100)])
    await site.jobs.submit_all([job("later", 100, gpu=1, gpu_model="a100", tenant="team")])
    await site.until(lambda: len(site.runs) == 3, 20)
    assert site.runs[2].id == "large"
