"""A duration that no lease can measure is refused. In a job that is already stored, it blocks nothing."""

import sys
from datetime import timedelta

import pytest

from raftkv.client.sansio.requests import LEASE_TTL_S_MAX
from raftkv.errors import InvalidRequest
from raftkv.jobs.model.job import replaced
from raftkv.jobs.storage import delays

LIMITS = ("run_limit", "progress_limit", "keep", "keep_failed")
TOO_LONG = (LEASE_TTL_S_MAX + 1, sys.maxsize, 1e308, 10**400, float("inf"), timedelta.max)


@pytest.mark.parametrize("name", [*LIMITS, "retry_delay", "delay", "every"])
async def test_submit_refuses_them(jobs, name):
    for seconds in TOO_LONG:
        with pytest.raises(InvalidRequest, match=f"^{name} .* 0 means no {'limit' * (name in LIMITS)}"):
            await jobs.submit("x", **{name: seconds})
    assert await jobs.list() == []


async def test_nack_refuses_them_and_keeps_the_claim(jobs):
    await jobs.submit("x")
    claim = await jobs.claim(0)
    for seconds in TOO_LONG:
        with pytest.raises(InvalidRequest, match="0 means"):
            await claim.nack(delay=seconds)
        with pytest.raises(InvalidRequest, match="0 means"):
            await jobs.nack(claim.id, claim.token, delay=seconds)
    assert (await claim.nack(delay=LEASE_TTL_S_MAX)).state == "submitted"


@pytest.mark.parametrize("own_leases_max", [0, 64])
@pytest.mark.parametrize("name", ["delay", "every"])
async def test_the_longest_wait_is_accepted(jobs, monkeypatch, name, own_leases_max):
    monkeypatch.setattr(delays, "OWN_LEASES_MAX", own_leases_max)
    job = await jobs.submit("x", **{name: LEASE_TTL_S_MAX})
    await jobs.reap()
    assert (await jobs.show(job.id)).state == "submitted" and await jobs.explain(job.id)


@pytest.mark.parametrize("seconds", [float(LEASE_TTL_S_MAX), float(sys.maxsize), sys.float_info.max])
async def test_a_stored_job_with_them_runs_fails_and_is_retried(kv, jobs, seconds):
    job = await jobs.submit("x", job_id="a", attempts=3, labels={"run": "7"}, max_failures=5)
    await jobs._table.write(job, replaced(job, **dict.fromkeys((*LIMITS, "pause"), seconds)))
    for _ in range(2):
        claim = await jobs.claim(0)
        await claim.heartbeat("half")
        assert (await claim.fail("no")).state == "submitted"
        assert "starts in" in await jobs.explain("a")
        await jobs.unblock("a")
    assert (await (await jobs.claim(0)).fail("no")).state == "failed"
    await jobs.retry("a")
    assert (await (await jobs.claim(0)).complete()).state == "succeeded"
