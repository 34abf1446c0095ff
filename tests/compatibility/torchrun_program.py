"""Leaves the records of four runs of torchrun in a cluster: one is in its second generation, and three have ended.

    python torchrun_program.py ENDPOINT USER PASSWORD

It drives the agents without torch, which is a gigabyte. `Agent` is not public, so only the release that writes the data
runs this file. Later versions read the records with `raftkv rendezvous`.
"""

import asyncio
import os
import sys

import raftkv
from raftkv.client.recipes.rendezvous.torchrun.agent import Agent
from raftkv.client.recipes.rendezvous.torchrun.settings import Settings
from raftkv.client.recipes.rendezvous.torchrun.view import close_torchrun

LASTING_S = 7200.0
"""Of all leases, so that none ends during a test."""
WAIT_S = 30.0


async def begin(kv, run_id):
    """Two agents in the first round of a new generation."""
    lasting = {"lost_after_s": LASTING_S, "ttl_s": LASTING_S, "join_s": WAIT_S}
    agents = [Agent(kv, Settings(run_id, 2, 2, f"10.0.0.{host}", **lasting), lambda line: None) for host in (7, 8)]
    await asyncio.gather(*(agent.join() for agent in agents))
    return agents


async def leave(agents):
    for agent in agents:
        await agent.leave()


async def main(endpoint, user, password):
    async with raftkv.connect(endpoint, user=user, password=password, timeout=WAIT_S) as kv:
        for run_id in ("has-ended", "runs"):
            agents = await begin(kv, run_id)
            await asyncio.gather(*(agent.finish(WAIT_S) for agent in agents))
            await leave(agents)
        agents = await begin(kv, "has-failed")
        await agents[1].give_up(WAIT_S)
        await leave(agents)
        agents = await begin(kv, "is-closed")
        await close_torchrun(kv, "is-closed", "closed by root: host 8 is down")
        await leave(agents)
        await begin(kv, "runs")
        os._exit(0)  # an orderly exit would take the nodes out of the run


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
