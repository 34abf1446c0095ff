"""A report that begins after its lease has seemed to expire can still be applied, and its error must not deny that."""

import pytest

from raftkv.errors import OutcomeUnknown, RaftKVError, Unreachable
from tests.contract.support import intercept


async def item(kv):
    queue = kv.queue("q", ttl=10)
    await queue.put("x")
    return await queue.claim(0)


async def job(kv):
    jobs = kv.jobs("q", ttl=10)
    await jobs.submit("x")
    return await jobs.claim(0)


async def grant(kv):
    await kv.pool("p").create({"gpu": 1})
    return await kv.pool("p").acquire({"gpu": 1}, ttl=10)


@pytest.mark.parametrize("failure", [OutcomeUnknown, Unreachable])
@pytest.mark.parametrize(("take", "report"), [(item, "ack"), (item, "nack"), (job, "complete"), (grant, "release")])
async def test_the_error_says_whether_the_report_may_have_arrived(kv, memory_cluster, take, report, failure):
    hold = await take(kv)
    memory_cluster.disconnect(kv)
    memory_cluster.advance(60)
    assert hold.valid_for <= 0

    async def fail(command, send):
        raise failure

    intercept(kv, fail)
    with pytest.raises(RaftKVError) as raised:
        await getattr(hold, report)()
    assert raised.value.may_have_happened == (failure is OutcomeUnknown)
