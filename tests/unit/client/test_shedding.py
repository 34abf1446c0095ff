"""How the two dispatchers apply the rules of overload."""

from types import SimpleNamespace

import pytest

from raftkv.client.aio.dispatcher import AsyncNativeDispatcher
from raftkv.client.options import Options
from raftkv.client.sansio.endpoints import ClusterView
from raftkv.client.sansio.retry import LONG_READ, WRITE
from raftkv.client.threads.dispatcher import BlockingCall


@pytest.mark.parametrize(
    ("kind", "is_uncertain", "may"), [(WRITE, False, True), (WRITE, True, False), (LONG_READ, False, False)]
)
def test_only_a_write_that_was_certainly_not_done_is_shed(kind, is_uncertain, may):
    call = BlockingCall(kind, 0, 5, 1)
    call.retry = SimpleNamespace(uncertain=is_uncertain)
    assert call.may_be_shed == may


async def test_a_failed_write_limits_the_next_ones_before_any_answer():
    dispatcher = AsyncNativeDispatcher(ClusterView(["127.0.0.1:1"]), Options(), window=8)
    dispatcher._shrink_window(SimpleNamespace(sent_at=0), 5)
    assert sum(bool(dispatcher._sessions.current.open(5)) for _ in range(8)) == 2
    await dispatcher.close()
