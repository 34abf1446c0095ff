"""More on the subject of test_pool.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.errors import LockLost
from tests.contract.recipes import pools
from tests.support.memory_cluster import lose_lease

pool = pools.pool


@pytest.mark.parametrize("owner", ["the grant", "the caller"])
async def test_a_grant_whose_answer_arrives_after_its_lease_has_expired_is_released(kv, pool, monkeypatch, owner):
    lease = None if owner == "the grant" else await kv.lease(10).__aenter__()
    ask, late = pool._ask, []

    async def ask_slowly(name, held, *args, **options):
        answer = await ask(name, held, *args, **options)
        if not late:
            late.append(answer[0])
            lose_lease(kv, has_ended=False)
        return answer

    monkeypatch.setattr(pool, "_ask", ask_slowly)
    if lease is None:
        async with pool.acquire({"gpu": 1}) as grant:
            assert [request.token for request in await pool.queue()] == [grant.token] != late, "it has asked again"
    else:
        with pytest.raises(LockLost):
            await pool.acquire({"gpu": 1}, lease=lease)
    assert await pool.queue() == []
    assert len(await kv.leases()) == (lease is not None), "that of the caller stays"
