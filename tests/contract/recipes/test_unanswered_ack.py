"""An acknowledgement that had no answer is repeated, and succeeds only if the item is gone."""

import pytest

import raftkv
from raftkv.errors import OutcomeUnknown
from tests.contract.support import intercept


def lose_next_answer(kv, *, instead=None):
    """The next request has no answer. It is carried out, unless `instead` is called in its place."""
    lost = []

    async def answer(command, send):
        if lost:
            return await send()
        lost.append(command)
        await (instead or send)()
        raise OutcomeUnknown

    intercept(kv, answer)
    return lost


async def test_an_ack_succeeds_if_only_its_answer_was_lost(kv):
    queue = kv.queue("work")
    await queue.put("item")
    claim = await queue.claim()
    lost = lose_next_answer(kv)
    await claim.ack()
    assert lost
    assert await queue.length() == 0


async def test_an_unanswered_ack_fails_if_the_claim_is_gone_and_the_item_is_not(memory_cluster, kv):
    queue, other = kv.queue("work"), memory_cluster.connect()
    await queue.put("item")
    claim = await queue.claim()
    (key,) = (found.key for found in (await other.range(prefix="work/")).kvs if found.lease)
    lose_next_answer(kv, instead=lambda: other.delete(key))
    with pytest.raises(raftkv.LockLost):
        await claim.ack()
    assert await queue.length() == 1
