"""Steps of other kinds than plain functions, in this process: `python dagster_blocks.py POOL`."""

import gc
import sys

import dagster

import raftkv
from raftkv.integrations.dagster import PoolResource

pool = raftkv.Client(timeout=30).pool(sys.argv[1])
resources = {"gpu": PoolResource(name=sys.argv[1])}
gc.disable()  # it would close the generator at some time


@dagster.asset
async def coroutine(gpu: PoolResource) -> None:
    async with gpu.acquire({"gpu": 4}) as grant:
        assert [row.id for row in pool.queue()] == [grant.id] and grant.id.startswith("dagster/coroutine/")


@dagster.asset
def abandoned(gpu: PoolResource):
    with gpu.acquire({"gpu": 4}, ttl=600):
        yield dagster.Output(1, output_name="unknown")


assert dagster.materialize([coroutine], resources=resources).success
assert pool.queue() == []
result = dagster.materialize([abandoned], resources=resources, raise_on_error=False)
assert "unknown" in result.failure_data_for_node("abandoned").error.to_string()
assert pool.queue() == []
