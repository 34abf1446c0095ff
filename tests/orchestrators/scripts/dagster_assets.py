"""The asset of test_dagster.py. The configuration of its run names the pool, which also begins its keys."""

import dagster

import raftkv
from raftkv.integrations.dagster import PoolResource


@dagster.asset
def held(gpu: PoolResource) -> None:
    with raftkv.Client() as kv, gpu.acquire({"gpu": 4}, tenant="speech", ttl=600) as grant:
        grant.guard().put(f"{gpu.name}/began", grant.id)
        kv.wait(f"{gpu.name}/end", timeout=600)


job = dagster.define_asset_job("job", [held])
defs = dagster.Definitions(assets=[held], jobs=[job], resources={"gpu": PoolResource.configure_at_launch()})
