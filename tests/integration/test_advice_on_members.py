"""The advice for users of other Python clients that the cluster in memory cannot run."""

import pytest

import raftkv
from tests.support.advised_code import NEEDS_MEMBERS, result_of, run_advised


@pytest.mark.parametrize("make", [raftkv.Client, raftkv.connect])
async def test_the_advised_code_runs(healthy, closed_address, make):
    kv = make(healthy.endpoints, timeout=30)
    try:
        limits = await result_of(kv.limits())
        for code in NEEDS_MEMBERS:  # in this order, the member is added before it is removed
            await run_advised(kv, code, limits=limits, peer_address=closed_address)
    finally:
        await result_of(kv.close())
