"""A queue item that the program has claimed and dropped is free for other workers,
and no claim leaves a lease behind.
"""

import asyncio
import gc

import pytest

from raftkv import AsyncJobClaim, AsyncJobs, AsyncQueue
from raftkv.errors import FencingTokenStale

pytestmark = pytest.mark.interpreter


async def test_an_item_of_a_queue(kv):
    await AsyncQueue(kv, "q").put("x")
    claim = await AsyncQueue(kv, "q").claim(0)
    gc.collect()
    assert [item.claimed for item in await AsyncQueue(kv, "q").items()] == [True], "the claim is still there"
    del claim
    gc.collect()
    again = await AsyncQueue(kv, "q").claim(0)
    assert again.attempt == 2
    await again.ack()
    del again
    gc.collect()
    assert await kv.leases() == []


async def test_a_program_that_keeps_only_the_event_is_told(kv):
    queue = AsyncQueue(kv, "q")
    await queue.put("x")
    lost = (await queue.claim(0)).lost
    gc.collect()
    await asyncio.wait_for(lost.wait(), 20)


async def test_a_job(kv):
    await AsyncJobs(kv, "j").submit("x", job_id="a")
    claim = await AsyncJobs(kv, "j").claim(0)
    gc.collect()
    assert await kv.leases()
    await claim.complete("done")
    assert (await AsyncJobs(kv, "j").show("a")).state == "succeeded"
    del claim
    gc.collect()
    assert await kv.leases() == []


async def test_a_job_can_be_reported_by_its_token_alone(kv):
    await AsyncJobs(kv, "j").submit("x", job_id="a")
    token = (await AsyncJobs(kv, "j").claim(0)).token
    gc.collect()
    assert (await AsyncJobs(kv, "j").complete("a", token)).state == "succeeded"


async def test_a_lease_of_the_program_stays(kv):
    lease = await kv.lease(10).__aenter__()
    await AsyncQueue(kv, "q").put("x")
    await AsyncQueue(kv, "q", lease=lease).claim(0)
    gc.collect()
    assert not lease.lost.is_set()
    assert [item.claimed for item in await AsyncQueue(kv, "q").items()] == [True]


@pytest.mark.parametrize("report", ["complete", "fail", "nack", "too late"])
async def test_no_lease_stays_after_a_report_by_token(kv, report):
    jobs = AsyncJobs(kv, "j")
    await jobs.submit("x", job_id="a", attempts=1)
    token = (await jobs.claim(0)).token
    (lease,) = await kv.leases()
    if report == "too late":
        await jobs.cancel("a")
        with pytest.raises(FencingTokenStale):
            await jobs.complete("a", token)
    else:
        await getattr(jobs, report)("a", token, *["error"] * (report == "fail"))
    del jobs
    gc.collect()
    assert lease not in await kv.leases()


async def test_a_job_is_given_back_if_an_interrupt_prevents_its_claim_object(jobs, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    await jobs.submit("x", job_id="a")
    with monkeypatch.context() as patch:
        patch.setattr(AsyncJobClaim, "__init__", interrupted)
        with pytest.raises(KeyboardInterrupt):
            await jobs.claim(0)
    assert (await jobs.claim(0)).id == "a"
