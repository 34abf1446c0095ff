"""For how long a job stays away from a machine on which it has failed. tests/sim/fleet checks the placer."""

from contextlib import suppress

import pytest

from raftkv import NewJob
from raftkv.errors import JobState, NotAcquired
from raftkv.jobs.jobs import AsyncJobs
from raftkv.jobs.queries.explain import short_reasons
from raftkv.jobs.worker import failing_machines

SWEEP = {"sweep": "lr"}


@pytest.fixture
def good(memory_cluster):
    return AsyncJobs(memory_cluster.connect(), "jobs", worker="good:1", ttl=600)


@pytest.fixture
def idle(memory_cluster):
    return AsyncJobs(memory_cluster.connect(), "jobs", worker="idle:1", ttl=600)


def worker_with_memory(cluster, name):
    return AsyncJobs(cluster.connect(), "jobs", worker=name, ttl=600, resources={"mem_gb": 128})


async def fail_all(jobs, cluster):
    """Fail each job that this worker gets now, let a minute pass, and return how many they were."""
    count = 0
    with suppress(NotAcquired):
        while True:
            claim = await jobs.claim(0)
            cluster.advance(0.1)
            await claim.fail("no such file")
            count += 1
    cluster.advance(61)
    return count


async def reason_in_lists(jobs, job_id):
    return (await short_reasons(jobs._table, [await jobs.show(job_id)]))[job_id]


async def sweep_beside_a_training(good, cluster, **options):
    await good.submit("train --days 3")
    await good.claim(0)
    cluster.advance(100)
    await good.submit_all([NewJob(f"evaluate {number}", job_id=f"j{number}", **options) for number in range(5)])


async def long_sweep_with_a_broken_machine(good, broken, cluster):
    await good.submit_all([NewJob(f"train {number}", job_id=f"j{number}", labels=SWEEP) for number in range(4)])
    claim = await good.claim(0)
    assert [await fail_all(broken, cluster) for _ in range(2)] == [3, 0]
    return claim


@pytest.mark.slow
async def test_a_sweep_with_a_missing_file_finishes_once_the_file_is_there(good, idle, memory_cluster):
    await sweep_beside_a_training(good, memory_cluster)
    await (await idle.claim(0)).fail("no such file")
    assert await reason_in_lists(good, "j0") == (
        "1 of 3 attempts failed on idle; avoids idle for up to a minute and waits for its turn"
    )
    assert [await fail_all(idle, memory_cluster) for _ in range(2)] == [4, 5]
    assert await reason_in_lists(good, "j0") == "2 of 3 attempts failed on idle; waits for its turn"
    assert (await good.explain("j0")).endswith(" is busy. So far, 2 of 3 attempts failed on idle.")
    with pytest.raises(JobState):
        await good.retry("j0")
    for _ in range(5):
        await (await idle.claim(0)).complete()


@pytest.mark.slow
async def test_max_failures_stops_a_sweep_with_a_missing_file(good, idle, memory_cluster):
    await sweep_beside_a_training(good, memory_cluster, labels=SWEEP, max_failures=3)
    assert [await fail_all(idle, memory_cluster) for _ in range(3)] == [5, 5, 3]
    assert len(await good.list(state="cancelled")) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("payloads", "labels", "is_together"),
    [(["bert", "gpt", "vit"], SWEEP, False), (["lr 0.1", "lr 3e-4", "lr 1"], {}, False), (["a", "b", "c"], {}, True)],
)
async def test_a_broken_machine_fails_no_sweep_of_long_jobs(good, idle, memory_cluster, payloads, labels, is_together):
    for payload in payloads:
        await good.submit(payload, labels=labels, attempts=2)
        memory_cluster.advance(0.01 if is_together else 5)
    claim = await good.claim(0)
    assert await fail_all(idle, memory_cluster) == 2
    for _ in payloads[1:]:
        for _ in range(3):
            assert await fail_all(idle, memory_cluster) == 0
            memory_cluster.advance(1500)  # a counted failure expires in this time
        assert await fail_all(idle, memory_cluster) == 0
        await claim.complete()
        with pytest.raises(NotAcquired):  # the good worker is only between two jobs
            await idle.claim(0)
        claim = await good.claim(0)


@pytest.mark.parametrize("way", ["in one call", "one by one, with labels"])
async def test_a_broken_machine_fails_no_jobs_with_names_and_sizes_of_their_own(memory_cluster, way):
    good, broken = (worker_with_memory(memory_cluster, name) for name in ("good:1", "broken:1"))
    models = {"ranking": 96, "recall": 64, "ads": 80}
    if way == "in one call":
        await good.submit_all(NewJob(f"merge {name}", resources={"mem_gb": size}) for name, size in models.items())
    else:
        for name, size in models.items():
            await good.submit(f"merge /downloads/{name}.7", resources={"mem_gb": size}, labels={"model": name})
            memory_cluster.advance(5)
    memory_cluster.advance(0.01)
    await good.claim(0)
    assert [await fail_all(broken, memory_cluster) for _ in range(3)] == [2, 0, 0]


async def test_a_faulty_sweep_fails_promptly_beside_a_training_of_the_same_script(memory_cluster):
    good, idle = (worker_with_memory(memory_cluster, name) for name in ("good:1", "idle:1"))
    await good.submit("train --days 3", resources={"mem_gb": 96})
    memory_cluster.advance(0.01)
    await good.submit_all(NewJob(f"evaluate {number}", resources={"mem_gb": 8}) for number in range(2))
    memory_cluster.advance(0.01)
    await good.claim(0)
    assert [await fail_all(idle, memory_cluster) for _ in range(3)] == [2, 2, 2]


@pytest.mark.parametrize("end", ["success", "reinstate", "retry", "retry of the sweep"])
async def test_a_suspect_machine_gets_the_job_once_the_avoidance_is_lifted(good, idle, memory_cluster, end):
    await long_sweep_with_a_broken_machine(good, idle, memory_cluster)
    assert await good.explain("j1") == (
        "It is the next one, and the only available worker is busy. It avoids idle, where jobs fail that run well "
        "elsewhere, until a job succeeds there or you run `raftkv job reinstate`. "
        "So far, 1 of 3 attempts failed on idle."
    )
    assert await reason_in_lists(good, "j1") == "1 of 3 attempts failed on idle; avoids idle and waits for its turn"
    if end == "success":
        await good.submit("new")
        await (await idle.claim(0)).complete()
    elif end == "reinstate":
        await good.reinstate("idle")
    elif end == "retry":
        assert (await good.retry("j1")).attempt == 0
    else:
        assert await good.change_all("retry", labels=SWEEP) == ["j1", "j2", "j3"]
    assert (await idle.claim(0)).id == "j1"


async def fail_and_start_elsewhere(good, broken, cluster):
    await good.submit("train")
    claim = await broken.claim(0)
    cluster.advance(0.1)
    await claim.fail("no such device")
    cluster.advance(0.1)
    return await good.claim(0)


@pytest.mark.parametrize("end", ["success", "reinstate"])
@pytest.mark.parametrize("fails_again", [False, True])
async def test_failures_stay_forgotten_while_their_jobs_run_elsewhere_for_days(memory_cluster, end, fails_again):
    good, idle = (AsyncJobs(memory_cluster.connect(), "jobs", worker=name, ttl=10**6) for name in ("good", "idle"))
    trainings = [await fail_and_start_elsewhere(good, idle, memory_cluster) for _ in range(3)]
    if end == "success":
        await good.submit("new")
        await (await idle.claim(0)).complete()
    else:
        await good.reinstate("idle")
    memory_cluster.advance(1)
    if fails_again:
        await (await fail_and_start_elsewhere(good, idle, memory_cluster)).complete()
        assert await good.kv.get("jobs/f/idle") == b"1"
    memory_cluster.advance(3 * 24 * 3600)
    for training in trainings:
        await training.complete()
    assert await good.kv.get("jobs/f/idle") is None


@pytest.mark.slow
async def test_a_machine_that_breaks_again_after_a_reinstate_is_avoided_for_hours(memory_cluster):
    good, idle = (AsyncJobs(memory_cluster.connect(), "jobs", worker=name, ttl=10**6) for name in ("good", "idle"))
    await good.submit("earlier")
    await (await idle.claim(0)).fail("no such device", retry=False)
    await good.reinstate("idle")
    assert await good.kv.get("jobs/counted/raftkv.reinstated/idle")
    memory_cluster.advance(1)
    running = await long_sweep_with_a_broken_machine(good, idle, memory_cluster)
    for _ in range(3):
        memory_cluster.advance(2 * 3600)
        assert await good.kv.get("jobs/f/idle") is None, "the evidence has expired, and must be found again"
        assert await fail_all(idle, memory_cluster) == 0
    assert running.held


async def test_a_reinstate_by_a_clock_that_is_far_ahead_hides_failures_for_an_hour_at_most(memory_cluster, monkeypatch):
    good, idle = (AsyncJobs(memory_cluster.connect(), "jobs", worker=name, ttl=10**6) for name in ("good", "idle"))
    next_year = failing_machines.time() + 365 * 24 * 3600
    with monkeypatch.context() as patch:
        patch.setattr(failing_machines, "time", lambda: next_year)
        await good.reinstate("idle")
    memory_cluster.advance(2 * 3600)
    await (await fail_and_start_elsewhere(good, idle, memory_cluster)).complete()
    assert await good.kv.get("jobs/f/idle") == b"1"


async def test_a_worker_that_has_stopped_claiming_holds_up_no_retry(good, idle, memory_cluster):
    await (await long_sweep_with_a_broken_machine(good, idle, memory_cluster)).complete()
    assert await fail_all(idle, memory_cluster) == 0
    assert "avoids" not in await good.explain("j1")
    assert (await idle.claim(0)).id == "j1"


async def test_the_failures_of_workers_that_exit_after_each_job_are_evidence(good, memory_cluster):
    await good.submit_all(["train 1", "train 2"])
    await good.claim(0)
    counts = []
    for process in range(3):
        async with AsyncJobs(memory_cluster.connect(), "jobs", worker=f"broken:{process}") as broken:
            counts.append(await fail_all(broken, memory_cluster))
    assert counts == [1, 1, 0]


async def test_a_sweep_that_fails_late_on_every_machine_is_no_evidence(good, idle, memory_cluster):
    await good.submit_all([f"train {number}" for number in range(3)])
    await good.claim(0)
    claims = [await idle.claim(0) for _ in range(2)]
    memory_cluster.advance(300)
    for claim in claims:
        await claim.fail("no such file")
    memory_cluster.advance(61)
    assert (await idle.claim(0)).id == claims[0].id
