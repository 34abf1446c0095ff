"""The pool on which the tests of pools run."""

import pytest

GPU = {"gpu": 1}


@pytest.fixture
async def pool(kv):
    await kv.pool("ours").create(GPU)
    return kv.pool("ours")
