"""How long many agents of torchrun take to form a round, and what they write while nothing happens.

    python bench/torchrun_agents.py [--nodes 1024] [--members 3] [--idle 60] [--share-clients]

The agents are those of the backend, each with a client of its own, in a few processes and without torch. They make the
requests with which torch's agents assign ranks. A real cluster runs on the same machine.

With --share-clients the agents of a process have one client. The cluster has the same keys, leases, renewals and
watches then, but few connections, so an idle hour can be measured on a machine that has other work.
"""

import argparse
import asyncio
import gc
import multiprocessing
import os
import resource
import sys
import time
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import uvloop

sys.path.append(str(Path(__file__).resolve().parents[1] / "jepsen-like"))

import raftkv
from raftkv.errors import LockLost
from raftkv.rendezvous.torchrun.agent import Agent
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions

RUN = "large"
PROCESSES = 16
"""Each client has a thread that renews its lease, and a thousand threads in one process wait for each other."""


async def start_workers(agent: Agent) -> int:
    """Join a round, and assign ranks. Returns the round's size."""

    async def assign_ranks(rank: int, size: int) -> None:
        store = agent.agents_store()
        await (store.set("listener", "10.0.0.1 29500") if rank == 0 else store.get("listener"))
        await store.set(f"role_info/{rank}", '{"role": "default", "rank": 0, "local_world_size": 8}')
        if rank == 0:
            await store.multi_get([f"role_info/{other}" for other in range(size)])
            await store.multi_set([f"assigned_ranks/{other}" for other in range(size)], ["[0, 8, 0, 8]"] * size)
        await store.get(f"assigned_ranks/{rank}")

    while True:
        size = len((await agent.join()).ids)
        try:
            await agent.in_round(lambda size=size: assign_ranks(agent.rank, size))  # type: ignore[misc]
            return size
        except LockLost:
            pass


async def restart(agent: Agent) -> int:
    while not agent.is_round_over:
        await asyncio.sleep(0.5)
    return await start_workers(agent)


def disk_writes(cluster: Cluster) -> int:
    """The bytes that the busiest member has written to its files."""
    texts = [Path(f"/proc/{member.process.pid}/io").read_text() for member in cluster.nodes]
    return max(int(text.partition("\nwrite_bytes: ")[2].split()[0]) for text in texts)


async def take_part(endpoints: str, nodes: int, numbers: range, shares_client: bool, step: Barrier) -> None:
    """The agents with these numbers. The last of all is a spare. Each `step` is one of all processes together."""
    owners = {numbers[0], numbers[-1]} if shares_client else numbers  # agent 0 is lost by closing its client
    own = {number: await raftkv.connect(endpoints, timeout=30).__aenter__() for number in owners}
    clients = {number: own.get(number, own[numbers[-1]]) for number in numbers}
    settings = Settings(RUN, nodes, nodes, "", is_spare=True)
    agents = {
        number: Agent(kv, settings._replace(address=f"gpu-node-{number:04}.cluster.example.com"), lambda line: None)
        for number, kv in clients.items()
    }
    spare = agents.pop(nodes, None)
    await asyncio.to_thread(step.wait)
    assert set(await asyncio.gather(*map(start_workers, agents.values()))) == {nodes}
    await asyncio.to_thread(step.wait)
    waiting = [asyncio.ensure_future(start_workers(spare))] if spare else []
    await asyncio.to_thread(step.wait)
    if agents.pop(0, None):
        await clients[0].close()  # its lease expires
    assert set(await asyncio.gather(*waiting, *map(restart, agents.values()))) == {nodes}
    await asyncio.to_thread(step.wait)
    await asyncio.to_thread(step.wait)
    assert not any(agent.is_round_over for agent in agents.values())
    await asyncio.to_thread(step.wait)
    os._exit(0)


def simulate(*part: Any) -> None:
    """Real agents have a machine each. These take their CPU time from the members, so they save where they can."""
    gc.set_threshold(100_000)
    uvloop.run(take_part(*part))


def measure(cluster: Cluster, nodes: int, idle_s: float, shares_clients: bool) -> None:
    processes = min(PROCESSES, nodes // 2)
    forks = multiprocessing.get_context("fork")
    step = forks.Barrier(processes + 1, timeout=idle_s + 120)
    for first in range(processes):
        part = (cluster.endpoints, nodes, range(first, nodes + 1, processes), shares_clients, step)
        forks.Process(target=simulate, args=part, daemon=True).start()
    step.wait()
    began = time.monotonic()
    step.wait()
    print(f"{nodes} agents have their ranks after {time.monotonic() - began:.1f} s")
    time.sleep(3)
    with raftkv.Client(cluster.endpoints) as kv:
        with kv.watch(prefix=f"rdzv/{RUN}.nodes/", only="delete") as deletions:
            step.wait()
            next(iter(deletions))
        began = time.monotonic()
        step.wait()
        print(f"and again {time.monotonic() - began:.1f} s after rank 0 counts as lost")
        time.sleep(min(idle_s, 40))  # the stores of the first round expire
        revision, written = kv.range("any").revision, disk_writes(cluster)
        time.sleep(idle_s)
        revisions, written = kv.range("any").revision - revision, disk_writes(cluster) - written
    step.wait()
    step.wait()
    print(f"{idle_s:g} idle seconds: {revisions} revisions; a member has written {written / 2**20:.2f} MiB to its disk")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1024)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--idle", type=float, default=60, help="seconds")
    parser.add_argument("--share-clients", action="store_true")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Cluster(ClusterOptions(size=options.members, has_short_segments=False)) as cluster:
        cluster.start()
        measure(cluster, options.nodes, options.idle, options.share_clients)


if __name__ == "__main__":
    main()
