"""A report of progress does not halt the work in an outage. All other reports still wait."""

import asyncio

import pytest

from raftkv.errors import FencingTokenStale, RaftKVError
from tests.support.outages import intercept, outage

OUTAGE_S = 140


@pytest.fixture
async def observer(memory_cluster):
    return memory_cluster.connect().jobs("x")


async def claim_of(kv, ttl=14_400, **options):
    await kv.jobs("x").submit("x", job_id="a", **options)
    claim = await kv.jobs("x", ttl=ttl).claim(0)
    await claim.heartbeat("begun", link="log")
    return claim


async def until_caught_up(cluster, claim):
    for _ in range(5_000):
        if claim._own.unsent_text is None:
            return
        await asyncio.sleep(0)
        cluster.advance(0.05)
    raise AssertionError("the latest text was not sent")


@pytest.mark.parametrize("link", ["", "log"])
@pytest.mark.parametrize("from_request", range(3))
async def test_texts_return_at_once_and_the_latest_is_stored(memory_cluster, kv, observer, from_request, link):
    claim, began_s = await claim_of(kv), memory_cluster.now_s
    outage(memory_cluster, kv, OUTAGE_S, from_request=from_request)
    for step in range(100):
        assert (await claim.heartbeat(f"step {step}", link=link)).progress == "begun"
    assert memory_cluster.now_s - began_s < 6, "one timeout"
    await until_caught_up(memory_cluster, claim)
    assert (await observer.show("a")).progress == "step 99"
    assert (await claim.heartbeat("step 100")).progress == "step 100"


@pytest.mark.parametrize(
    "end",
    [lambda claim: claim.complete("done"), lambda claim: claim.fail("broken"), lambda claim: claim.nack()],
    ids=["complete", "fail", "nack"],
)
async def test_the_last_text_is_stored_if_the_work_finishes_in_the_outage(memory_cluster, kv, observer, end):
    claim = await claim_of(kv)
    outage(memory_cluster, kv, OUTAGE_S)
    await claim.heartbeat("step 1")
    await claim.heartbeat("step 2")
    await end(claim)
    assert (await observer.show("a")).progress == "step 2"


async def test_a_text_that_is_noted_while_the_previous_one_is_written_is_stored(memory_cluster, kv, observer):
    claim, texts = await claim_of(kv), ["step 2"]
    outage(memory_cluster, kv, 1)
    await claim.heartbeat("step 1")

    async def note_another(command, send):
        if texts and "step 1" in str(command):
            await claim.heartbeat(texts.pop())
        return await send()

    intercept(kv, note_another)
    await until_caught_up(memory_cluster, claim)
    assert (await observer.show("a")).progress == "step 2"


async def test_the_id_of_a_job_stays_text_in_the_log(memory_cluster, kv, caplog):
    await kv.jobs("x").submit("x", job_id="a\nforged \x1b[2J")
    claim = await kv.jobs("x", ttl=3600).claim(0)
    outage(memory_cluster, kv, OUTAGE_S)
    await claim.heartbeat("step 1")
    await claim.complete()
    assert len(caplog.messages) >= 2
    assert all(line.isprintable() and r"a\nforged \x1b[2J" in line for line in caplog.messages)


@pytest.mark.parametrize("answered", range(3))
async def test_a_long_timeout_of_the_client_does_not_halt_the_work(memory_cluster, answered):
    kv = memory_cluster.connect(timeout=600)
    claim, began_s = await claim_of(kv), memory_cluster.now_s
    sent = []

    def disconnect_later(command, send):
        if len(sent) == answered:
            memory_cluster.disconnect(kv)
        sent.append(command)
        return send()

    intercept(kv, disconnect_later)
    assert (await claim.heartbeat("step 1")).progress == "begun"
    assert memory_cluster.now_s - began_s < 10
    await kv.close()


@pytest.mark.parametrize("outage_s", [0, OUTAGE_S])
async def test_a_text_notices_a_cancel_once_the_cluster_answers(memory_cluster, kv, observer, outage_s):
    claim = await claim_of(kv)
    outage(memory_cluster, kv, outage_s)
    await claim.heartbeat("step 1")
    await observer.cancel("a")
    await until_caught_up(memory_cluster, claim)
    with pytest.raises(FencingTokenStale):
        await claim.heartbeat("step 2")


async def test_a_text_raises_once_the_lease_may_have_expired(memory_cluster, kv):
    claim = await claim_of(kv, ttl=30)
    memory_cluster.disconnect(kv)
    await claim.heartbeat("step 1")
    memory_cluster.advance(30)
    with pytest.raises(RaftKVError):
        await claim.heartbeat("step 2")


@pytest.mark.parametrize(
    ("options", "report"),
    [
        ({}, lambda claim, jobs: claim.heartbeat()),
        ({}, lambda claim, jobs: claim.heartbeat("step 2", link="another log")),
        ({}, lambda claim, jobs: claim.complete("done")),
        ({}, lambda claim, jobs: jobs.heartbeat("a", claim.token, "step 2")),
        ({"progress_limit": 3600}, lambda claim, jobs: claim.heartbeat("step 2")),
    ],
    ids=["bare", "new link", "result", "by id and token", "progress limit"],
)
async def test_other_reports_wait_for_the_cluster(memory_cluster, kv, options, report):
    claim, began_s = await claim_of(kv, **options), memory_cluster.now_s
    outage(memory_cluster, kv, OUTAGE_S)
    if not options:
        await claim.heartbeat("step 1")
    await report(claim, kv.jobs("x", ttl=3600))
    assert memory_cluster.now_s - began_s >= OUTAGE_S
