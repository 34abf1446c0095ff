"""A request with more items than a member decodes is refused at once, and surely not applied."""

import asyncio
import subprocess
import sys

import pytest

import raftkv
from raftkv import Get, Put, RequestTooLarge, TooManyOperations

pytestmark = pytest.mark.integration

PUTS = [Put(f"far/{number}", "x") for number in range(20_000)]
TOO_LARGE = {
    "puts": (TooManyOperations, lambda kv: kv.txn().then(*PUTS).commit()),
    "guarded puts": (TooManyOperations, lambda kv: kv.guarded("guard", 1).txn().then(*PUTS).commit()),
    "reads": (TooManyOperations, lambda kv: kv.txn().then(*[Get("k")] * 10_000).commit()),
    "awaited keys": (RequestTooLarge, lambda kv: kv.wait_for([f"{number}" for number in range(100_000)])),
}


@pytest.mark.parametrize("name", TOO_LARGE)
def test_the_blocking_client(healthy, name):
    error, call = TOO_LARGE[name]
    with raftkv.Client(healthy.endpoints, timeout=30) as kv:
        with pytest.raises(error, match="split it") as refusal:
            call(kv)
        assert not refusal.value.may_have_happened
        assert kv.put("after", "x") and kv.count(prefix="far/") == 0


@pytest.mark.parametrize("name", TOO_LARGE)
async def test_the_asyncio_client_fails_no_other_call(healthy, name):
    error, call = TOO_LARGE[name]
    async with raftkv.connect(healthy.endpoints, timeout=30, session=False) as kv:
        await kv.put("before", "x")
        calls = kv.put("beside", "1"), call(kv), kv.put("beside", "2")
        first, refusal, last = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(refusal, error) and not refusal.may_have_happened
        assert first.revision and last.revision and await kv.count(prefix="far/") == 0


def test_the_command_line(healthy):
    script = "\n" + "".join(f"put far/{number} x\n" for number in range(50_000))
    command = [sys.executable, "-m", "raftkv", "txn", "--endpoints", healthy.endpoints, "--timeout", "30"]
    done = subprocess.run(command, input=script, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "txn_operations_max" in done.stderr


def test_a_connected_client_can_use_a_raised_limit(make_cluster):
    with raftkv.Client(make_cluster(size=1).start().endpoints, timeout=30) as kv:
        reads = [Get("k")] * 10_000
        with pytest.raises(TooManyOperations):
            kv.txn().then(*reads).commit()
        kv.limits_set({"txn_operations_max": 10_000})
        assert len(kv.txn().then(*reads).commit().responses) == 10_000
