"""Work that stops because of `lost` is no success, also if the lease has survived the outage in the cluster."""

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, LockLost
from tests.contract.support import lose_lease


def catches_check(claim):
    try:
        claim.check()
    except LockLost:
        return True
    return False


NOTICES = pytest.mark.parametrize(
    "notices",
    [lambda claim: claim.lost.is_set(), lambda claim: claim.valid_for == 0, catches_check],
    ids=["lost", "valid_for", "check"],
)


@NOTICES
async def test_a_job_is_given_back(memory_cluster, kv, notices):
    jobs = memory_cluster.connect().jobs("x")
    job, seen = await jobs.submit("train"), []
    claim = await kv.jobs("x").claim()
    lose_lease(kv, has_ended=False)
    with pytest.raises(FencingTokenStale):
        async with claim:
            seen.append(notices(claim))
    assert seen == [True]
    assert (await jobs.show(job.id)).state == "queued"


@NOTICES
async def test_an_item_is_returned(memory_cluster, kv, notices):
    queue, seen = memory_cluster.connect().queue("x"), []
    await queue.put("merge")
    item = await kv.queue("x").claim()
    lose_lease(kv, has_ended=False)
    with pytest.raises(LockLost):
        async with item:
            seen.append(notices(item))
    assert seen == [True]
    assert (await queue.claim(timeout=0)).text == "merge"


@NOTICES
def test_the_job_of_a_handler_runs_again(raftkv_cluster, notices):
    seen = []

    def handler(claim):
        if not seen:
            lose_lease(kv, has_ended=False)
        seen.append(notices(claim))
        return "stopped early" if seen[-1] else "done"

    with raftkv.Client() as kv:
        job = kv.jobs("x").submit("train")
        kv.jobs("x").work(handler, timeout=1)
        assert kv.jobs("x").show(job.id).result == "done"
    assert seen == [True, False]


@pytest.mark.parametrize("reports", [False, True], ids=["has not looked", "reports by itself"])
async def test_work_that_has_finished_still_succeeds(memory_cluster, kv, reports):
    other = memory_cluster.connect()
    job = await other.jobs("x").submit("train")
    await other.queue("y").put("merge")
    async with await kv.jobs("x").claim() as claim:
        lose_lease(kv, has_ended=False)
        if reports and claim.lost.is_set():
            await claim.complete()
    async with await kv.queue("y").claim() as item:
        lose_lease(kv, has_ended=False)
        if reports and item.lost.is_set():
            await item.ack()
    assert (await other.jobs("x").show(job.id)).state == "succeeded"
    assert await other.queue("y").items() == []
