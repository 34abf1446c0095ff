"""Leaves the records of six runs of torchrun in a cluster, and a store of the init method.

    python torchrun_program.py ENDPOINT USER PASSWORD

One run is in its second generation, one has a node that has exited early, one has finished nodes that were
preempted, and three have ended.

This file works without torch, which is a gigabyte. So it uses internals, and has to follow when they move. Later
versions read the records with `raftkv rendezvous`, and act on them in the `finish` functions.
"""

import asyncio
import os
import sys
from contextlib import suppress

import raftkv
from raftkv.rendezvous.awaited import NOTES, Awaited, pack_note
from raftkv.rendezvous.torchrun.agent import Agent, RunEnded
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.rendezvous.torchrun.view import close_torchrun
from raftkv.torch.program import program_of
from raftkv.torch.retention import begin_lasting_store

LASTING_S = 7200.0
"""Of all leases, so that none ends during a test."""
WAIT_S = 30.0
LEFT_EARLY = "left-early"
PREEMPTED = "preempted"
TRAIN, EVALUATE = (program_of("python3", ["-u", script, "--epochs", "3"]) for script in ("train.py", "evaluate.py"))


def lasting_agent(kv, run_id, size, host, log=lambda line: None):
    lasting = {"lost_after_s": LASTING_S, "ttl_s": LASTING_S, "join_s": WAIT_S}
    return Agent(kv, Settings(run_id, size, size, f"10.0.0.{host}", **lasting), log)


async def begin(kv, run_id):
    """Two agents in the first round of a new generation."""
    agents = [lasting_agent(kv, run_id, 2, host) for host in (7, 8)]
    await asyncio.gather(*(agent.join() for agent in agents))
    return agents


async def leave(agents):
    for agent in agents:
        await agent.leave()


def begin_store(kv, name, idle_s):
    begin_lasting_store(kv, "init", f"init.{name}", 0, series="first", timeout_s=LASTING_S, idle_s=idle_s)


def finish_stores(kv):
    """A new start finds the recorded store, and deletes it only if it counts as idle."""
    begin_store(kv, "second", idle_s=LASTING_S)
    assert kv.count("rdzv/init.recorded/")
    begin_store(kv, "third", idle_s=-1.0)
    assert not kv.count("rdzv/init.recorded/")


async def finish_early_exit(endpoint, user, password):
    """The next torchrun of the node that has exited stays out of the unfinished run."""
    async with raftkv.connect(endpoint, user=user, password=password, timeout=WAIT_S) as kv:
        lines = asyncio.Queue()
        agent = Agent(kv, Settings(LEFT_EARLY, 2, 2, "10.0.0.8"), lines.put_nowait)
        joining = asyncio.create_task(agent.join())
        async with asyncio.timeout(WAIT_S):
            while "waits for the next run" not in await lines.get():
                pass
            await close_torchrun(kv, LEFT_EARLY, "closed by root")
            (error,) = await asyncio.gather(joining, return_exceptions=True)
        assert isinstance(error, RunEnded), error
        await agent.leave()


async def preempt_finished_nodes(kv):
    """Host 7 trains, and waits for a rank. Hosts 8 and 9 have finished another script, and only 8 has a replacement.

    Returns the task in which the replacement waits.
    """
    training, first, second = (lasting_agent(kv, PREEMPTED, 3, host) for host in (7, 8, 9))
    await asyncio.gather(training.join(program=TRAIN), first.join(program=EVALUATE), second.join(program=EVALUATE))
    store = training.workers_store()
    await store.set("0//cpu//0/0", "address")
    note = pack_note([Awaited(b"0//cpu//0/1"), Awaited(b"epoch", "open")])
    await kv.put(store._round.prefix + NOTES + b"proxy", note, lease=store._lease_id)
    await preempt(first)
    _, joining = await replace(kv, 8, by=10)
    await preempt(second)
    return joining


async def preempt(agent):
    with suppress(TimeoutError):
        await asyncio.wait_for(agent.finish(LASTING_S), 1.0)
    assert not await agent.finish_preempted()
    async with asyncio.timeout(WAIT_S):
        while not ((node := agent._presence.published) and node.is_preempted):
            await agent._changes.next(0.1)
    await agent.leave()


async def replace(kv, host, by):
    """A new agent that has taken the place of a finished host, and the task in which it waits."""
    lines = asyncio.Queue()
    agent = lasting_agent(kv, PREEMPTED, 3, by, lines.put_nowait)
    joining = asyncio.create_task(agent.join(program=EVALUATE))
    async with asyncio.timeout(WAIT_S):
        while "replaces" not in (line := await lines.get()):
            pass
    assert f"10.0.0.{host} " in line, line
    return agent, joining


async def finish_replacement(endpoint, user, password):
    """The same command has the stored digest, so it replaces the node that has no replacement yet."""
    async with raftkv.connect(endpoint, user=user, password=password, timeout=WAIT_S) as kv:
        agent, joining = await replace(kv, 9, by=11)
        await close_torchrun(kv, PREEMPTED, "closed by root")
        (error,) = await asyncio.gather(joining, return_exceptions=True)
        assert isinstance(error, RunEnded), error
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
        agents = await begin(kv, LEFT_EARLY)
        assert await agents[1].finish(0.1)
        await agents[1].leave()
        joining = await preempt_finished_nodes(kv)
        await begin(kv, "runs")
        assert not joining.done()
        os._exit(0)  # an orderly exit would take the nodes out of the run


if __name__ == "__main__":
    with raftkv.Client(sys.argv[1], user=sys.argv[2], password=sys.argv[3], timeout=WAIT_S) as client:
        begin_store(client, "recorded", idle_s=WAIT_S)
    asyncio.run(main(*sys.argv[1:]))
