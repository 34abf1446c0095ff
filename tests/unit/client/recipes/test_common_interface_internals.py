"""More on the subject of test_common_interface.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.client.sansio import requests
from raftkv.errors import FencingTokenStale, NotAcquired
from tests.contract.recipes import clients

kv = clients.kv


def test_a_delayed_item_is_never_free_before_its_time(raftkv_cluster, kv):
    queue, was_claimed = kv.queue("q"), []
    claim_key = b"q/c/" + queue.put("x")
    claimed = queue.claim()
    guard = claimed.guard()
    raftkv_cluster.on_write = lambda: was_claimed.append(
        raftkv_cluster.store.read(requests.get(claim_key))[2] is not None
    )
    claimed.nack(delay=600)
    assert was_claimed and all(was_claimed)
    with pytest.raises(FencingTokenStale):
        guard.put("k", "late")
    queue.close()
    raftkv_cluster.advance(590)
    with pytest.raises(NotAcquired):
        queue.claim(0)
    raftkv_cluster.advance(20)
    assert queue.claim(0).attempt == 2
