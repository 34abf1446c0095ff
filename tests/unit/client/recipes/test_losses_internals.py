"""More on the subject of test_losses.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.errors import Unreachable
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM


async def test_items_are_acknowledged_and_returned_above_the_quota(kv):
    queue = kv.queue("q")
    for value in ({"model": "ü"}, [1], 7):
        await queue.put(value)
    first, second, third = [await queue.claim(0) for _ in range(3)]
    await kv._write([ALARM, 0, 1, NOSPACE, True], None)
    assert first.json() == {"model": "ü"}
    await first.ack()
    await second.nack()
    await third.nack(delay=0.5)
    assert [(item.json(), item.claimed) for item in await queue.items()] == [([1], False), (7, True)]


async def test_a_cluster_that_has_never_answered_is_not_waited_for(memory_cluster):
    kv = memory_cluster.connect(timeout=0.3)
    kv._kv_engine.cluster_view.was_reached = False
    memory_cluster.disconnect()
    for call in (kv.lock("x").acquire, kv.queue("q").claim, lambda: kv.pool("p").acquire({"gpu": 1})):
        with pytest.raises(Unreachable):
            await call()
