"""A job is claimed by its id, and a claim is detached and continued by another process."""

import asyncio

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, InvalidRequest, JobNotFound, NotAcquired
from tests.contract.support import outage

DAY = 86_400


@pytest.fixture
def process(memory_cluster):
    return lambda name, **options: memory_cluster.connect().jobs("train", worker=name, ttl=30, **options)


@pytest.fixture
async def queue(process):
    jobs = process("dispatcher")
    for job_id in "ab":
        await jobs.submit("x", job_id=job_id)
    return jobs


async def test_one_of_two_wins_and_the_other_learns_why(queue, process):
    tries = [process(name).claim(job_id="b") for name in ("pod-1", "pod-2")]
    won, lost = sorted(await asyncio.gather(*tries, return_exceptions=True), key=lambda x: isinstance(x, Exception))
    assert isinstance(lost, NotAcquired) and lost.details["state"] == "running" and won.job.owners[0] in lost.message
    await won.complete()
    with pytest.raises(NotAcquired, match="succeeded"):
        await queue.claim(DAY, job_id="b")
    assert (await queue.show("a")).state == "queued"


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["needs", "delay", "hold", "pause", "drain"])
async def test_obstacles_hold_and_a_timeout_waits_for_them(queue, process, obstacle):
    options = {"needs": {"needs": ["a"]}, "delay": {"delay": 20}, "hold": {"hold": True}}.get(obstacle, {})
    await queue.submit("x", job_id="c", **options)
    pod = process("pod")
    first = await pod.claim(job_id="a")
    if not options:
        await (queue.pause() if obstacle == "pause" else queue.drain("pod"))
    for timeout in (None, 0, 5):
        with pytest.raises(NotAcquired):
            await pod.claim(timeout, job_id="c")
    waiting = asyncio.ensure_future(pod.claim(60, job_id="c"))
    await first.complete()
    await queue.resume()
    await (queue.unblock("c") if obstacle == "hold" else queue.reinstate("pod"))
    assert (await waiting).job.attempt == 1


async def test_refusals(queue, process):
    for options in ({"workers": 2}, {"every": 60}, {"env": {"A": "b"}}, {"resources": {"gpu": 1}}):
        job = await queue.submit("x", **options)
        with pytest.raises(InvalidRequest):
            await queue.claim(job_id=job.id)
    await process("pod", resources={"gpu": 1}).claim(job_id=job.id)
    for arguments in ({"job_id": ""}, {"token": 5}):
        with pytest.raises(InvalidRequest):
            await queue.claim(**arguments)
    with pytest.raises(JobNotFound):
        await queue.claim(job_id="missing")
    with pytest.raises(FencingTokenStale):
        await queue.claim(job_id="a", token=0)


async def test_detached_claims_outlive_their_dispatcher_and_expire_separately(queue, memory_cluster):
    tokens = {}

    async def dispatch(claim):
        tokens[claim.id] = await claim.detach(60)

    await queue.work(dispatch, concurrency=2, timeout=0)
    await queue.close()
    for _ in range(3):
        memory_cluster.advance(40)
        await queue.heartbeat("a", tokens["a"])
    await queue.reap()
    assert [job.state for job in await queue.list()] == ["running", "queued"]
    assert (await queue.complete("a", tokens["a"])).attempt == 1
    assert not await queue.kv.leases()


@pytest.mark.slow
async def test_a_claim_is_taken_over_once_and_then_has_the_ttl_of_the_pod(queue, process, memory_cluster):
    async with queue, queue.claim() as claim:
        token = await claim.detach(DAY)
    memory_cluster.advance(5 * 3600)
    pod = process("pod")
    taken = await pod.claim(job_id="a", token=token)
    assert (taken.job.attempt, taken.job.owners, len(await queue.kv.leases())) == (1, ["pod"], 1)
    with pytest.raises(FencingTokenStale):
        await process("duplicate").claim(job_id="a", token=token)
    await taken.guard().put("result", "x")
    memory_cluster.disconnect(pod.kv)
    assert (await process("restarted").claim(60, job_id="a")).job.attempt == 2


async def test_a_retry_waits_until_a_cancelled_claim_is_known_to_be_unused(queue, process):
    token = await (await queue.claim()).detach(DAY)
    await queue.cancel("a")
    await queue.retry("a")
    with pytest.raises(NotAcquired):
        await queue.claim(job_id="a")
    with pytest.raises(FencingTokenStale):
        await process("pod").claim(job_id="a", token=token)
    await queue.claim(job_id="a")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_job_that_waits_for_a_cancelled_claim_names_the_token_that_frees_it(queue, is_removed):
    token = await (await queue.claim()).detach(DAY)
    await queue.cancel("a")
    if is_removed:
        await queue.remove("a")
    await (queue.submit("x", job_id="a") if is_removed else queue.retry("a"))
    with pytest.raises(NotAcquired, match=f"token {token}"):
        await queue.claim(job_id="a")
    assert f"token {token}" in await queue.explain("a")
    with pytest.raises(FencingTokenStale):
        await queue.nack("a", token)
    await queue.claim(job_id="a")


async def test_the_run_limit_spans_a_handover(queue, process, memory_cluster):
    await queue.submit("x", job_id="c", run_limit=100)
    token = await (await queue.claim(job_id="c")).detach(DAY)
    memory_cluster.advance(60)
    taken = await process("pod").claim(job_id="c", token=token)
    await taken.guard().put("result", "x")
    memory_cluster.advance(45)
    await queue.reap()
    assert (await queue.show("c")).state == "timed_out"


async def test_no_retry_is_left_to_a_pod(queue, process):
    other = await process("pod").claim(job_id="b")
    await queue.fail("a", await (await queue.claim()).detach(DAY), "sbatch failed")
    assert (await queue.claim(0)).id == "a"
    await other.complete()


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("request_number", range(18))
async def test_an_outage_at_any_request_costs_no_attempt(queue, process, memory_cluster, request_number, is_applied):
    pod = process("pod")
    await pod.show("a")
    outage(memory_cluster, pod.kv, 8, from_request=request_number, is_applied=is_applied)
    token = await (await pod.claim(job_id="a")).detach(DAY)
    await (await pod.claim(job_id="a", token=token)).complete()
    assert [line["state"] for line in (await queue.show("a")).history][1:] == ["queued", "running", "succeeded"]


def test_the_blocking_client_needs_no_worker_for_the_upkeep(raftkv_cluster):
    with raftkv.Client() as kv, kv.jobs("train") as jobs:
        jobs.submit("x", job_id="a", retry_delay=100)
        with jobs.claim(job_id="a") as claim:
            assert claim.detach(60) == claim.token
    with raftkv.Client() as kv:
        for seconds, state in ((50, "running"), (20, "submitted"), (100, "queued")):
            raftkv_cluster.advance(seconds)
            assert kv.jobs("train").show("a").state == state
