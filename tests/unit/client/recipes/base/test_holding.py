"""The lease of a queue entry: how long its grant may take, and which one several callers share."""

import pytest

from raftkv.client.recipes.base.claims import SharedLease
from raftkv.client.recipes.base.holding import enter_lease


@pytest.mark.parametrize(("wait", "grant_timeout"), [(None, None), (0, None), (0.1, 5.0), (60.0, 60.0)])
async def test_a_short_wait_does_not_shorten_the_grant(kv, monkeypatch, wait, grant_timeout):
    """Otherwise a slow disk would look like a lock that is not free."""
    timeouts, lease = [], kv.lease
    monkeypatch.setattr(kv, "lease", lambda ttl, timeout: timeouts.append(timeout) or lease(ttl))
    await enter_lease(kv, 10.0, None, "x", wait)
    assert timeouts == [grant_timeout]


async def test_a_caller_does_not_end_a_lease_that_another_one_has_just_entered(kv):
    """Two threads: the second one reads `_current`, then the first one enters, then the second one goes on."""
    first = await enter_lease(kv, 10, None, "x")

    class Overtaken(dict):
        def get(self, key, default=None):
            found = super().get(key, default)
            self[key] = first
            return found

    shared = SharedLease(kv, 10, None)
    shared._current = Overtaken()
    assert await shared.enter() is first
    assert await kv.leases() == [first.id], "only the second one was revoked"
