"""What `job work` reports of an attempt, on a cluster in memory."""

import asyncio
import gc
import select
from types import SimpleNamespace

import pytest

from raftkv.jobs.fleet.machine import Machine
from raftkv.testing import Cluster
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM
from raftkv_cli.jobs.work import attempt as attempt_module
from raftkv_cli.jobs.work import worker
from raftkv_cli.jobs.work.attempt import Attempt, Setup
from raftkv_cli.jobs.work.gpus import Gpus
from raftkv_cli.jobs.work.supervisor import Ending


@pytest.mark.parametrize(("code", "state"), [(0, "succeeded"), (3, "failed")])
async def test_a_full_cluster_takes_the_end_of_a_job_and_the_last_lines_of_a_failure(tmp_path, code, state):
    async def run_command(words):
        return Ending(code, tail="the cause\n")

    cluster = Cluster(upkeep=False)
    try:
        jobs = cluster.connect().jobs("jobs", ttl=300)
        await jobs.submit("x", job_id="a", attempts=1)
        setup = Setup("m", "m:1", str(tmp_path), tmp_path, {}, 1, "", asyncio.Event(), print)
        started = SimpleNamespace(queue="jobs", devices=[], claim=await jobs.claim(0), validities=lambda: [(300, 300)])
        attempt = Attempt(setup, started)
        attempt._supervised = run_command
        cluster.answer([ALARM, 0, 1, NOSPACE, True])
        await asyncio.wait_for(attempt.run(), 20)
        job = await jobs.show("a")
    finally:
        cluster.close()
    assert (job.state, [log["last_lines"] for log in job.logs]) == (state, ["the cause"] if code else [])


@pytest.mark.parametrize("later", [300, 0], ids=["renewed", "expired"])
async def test_a_job_that_is_claimed_at_the_end_of_an_outage_waits_for_its_lease(tmp_path, later):
    """With 2 of 300 seconds left, the supervisor would refuse it, and the worker would claim it again at once."""
    valid_for, starts = [2], []

    async def run_command(words):
        starts.append(valid_for[0])
        return Ending(0)

    cluster = Cluster(upkeep=False)
    try:
        jobs = cluster.connect().jobs("jobs", ttl=300)
        await jobs.submit("x", job_id="a")
        setup = Setup("m", "m:1", str(tmp_path), tmp_path, {}, 1, "", asyncio.Event(), print)
        started = SimpleNamespace(
            queue="jobs", devices=[], claim=await jobs.claim(0), validities=lambda: [(valid_for[0], 300)]
        )
        attempt = Attempt(setup, started)
        attempt._supervised = run_command
        running = asyncio.create_task(attempt.run())
        await asyncio.sleep(0)
        valid_for[0] = later
        await asyncio.wait_for(running, 20)
    finally:
        cluster.close()
    assert starts == [later]


@pytest.mark.slow
async def test_an_order_that_meets_the_exit_of_the_supervisor_logs_no_error(tmp_path, monkeypatch):
    async def send_too_late(orders):
        closing = select.poll()
        closing.register(orders.get_extra_info("pipe"), select.POLLERR)
        assert closing.poll(30_000)  # this blocks the loop, so that it does not notice the exit first
        orders.write(b"term 1 1\n")

    monkeypatch.setattr(attempt_module, "SUPERVISOR", "input(); print('[7]')")
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
    claim = SimpleNamespace(id="a", token=1, rank=0, job=SimpleNamespace(id="a", attempt=1, workers=1))
    started = SimpleNamespace(queue="jobs", devices=[], claim=claim, leases=[], interrupted=asyncio.Event().wait)
    attempt = Attempt(Setup("m", "m:1", str(tmp_path), tmp_path, {}, 1, "", asyncio.Event(), print), started)
    attempt._order, attempt._send_renewals = lambda *_: [], send_too_late
    assert await attempt._supervised([]) == Ending(7)
    await asyncio.sleep(0)  # the cancelled tasks end, and drop the pipe
    gc.collect()
    assert errors == []


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["raftkv_cli.jobs.work.attempt.SUPERVISOR", "sys.executable"])
async def test_a_worker_pauses_while_no_supervisor_starts_but_a_killed_one_counts(tmp_path, monkeypatch, missing):
    probes = asyncio.Queue()

    async def probe(setup):
        probes.put_nowait(result := await attempt_module.can_supervise(setup))
        return result

    monkeypatch.setattr(worker, "PAUSE_SECONDS", 0.05)
    monkeypatch.setattr(worker, "can_supervise", probe)
    cluster = Cluster(upkeep=False)
    kv = cluster.connect()
    jobs, machine = kv.jobs("jobs"), Machine(kv, ["jobs"], name="m:1")
    setup = Setup("m", "m:1", str(tmp_path), tmp_path, {}, 1, "", asyncio.Event(), print)
    gpus = Gpus(0, {}, None)
    running = asyncio.create_task(worker.run_jobs(setup, machine, gpus, worker.PoolNotice(kv, ""), None, set(), print))
    try:
        async with asyncio.timeout(60):
            with monkeypatch.context() as upgrade:
                upgrade.setattr(missing, str(tmp_path / "gone"))
                await jobs.submit("true", job_id="good", attempts=1)
                await jobs.submit("kill -9 $PPID", job_id="bad", attempts=1)
                assert [await probes.get() for _ in range(3)] == [False] * 3
            good, bad = await jobs.wait("good"), await jobs.wait("bad")
    finally:
        machine.stop()
        await running
        cluster.close()
    starts = [[line["state"] for line in job.history].count("running") for job in (good, bad)]
    assert (good.state, bad.state, starts) == ("succeeded", "failed", [2, 1])
