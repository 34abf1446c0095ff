"""A report that was applied without an answer is not called certainly not done, whatever its retries meet."""

import pytest

from raftkv.errors import Unreachable
from raftkv.wire.commands import READS
from tests.support.outages import intercept


@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("way", ["claim", "token", "queue"])
async def test_the_last_error_has_the_outcome_of_all_attempts(memory_cluster, way, is_applied):
    kv, writes = memory_cluster.connect(), []
    queue = kv.queue("q") if way == "queue" else kv.jobs("q")
    await (queue.put("x") if way == "queue" else queue.submit("x"))
    claim = await queue.claim()

    async def answer(command, send):
        if writes:
            memory_cluster.disconnect(kv)
            memory_cluster.advance(5)
            raise Unreachable
        if command[0] in READS:
            return await send()
        writes.append(await send() if is_applied else None)
        raise Unreachable(may_have_happened=is_applied)

    intercept(kv, answer)
    if way == "token":
        report = kv.jobs("q").complete(claim.id, claim.token)
    else:
        report = claim.ack() if way == "queue" else claim.complete()
    with pytest.raises(Unreachable) as raised:
        await report
    assert raised.value.may_have_happened == is_applied
