"""How long many agents of torchrun take to form a round, and what they write while nothing happens.

    python bench/torchrun_agents.py [--nodes 1024] [--members 3] [--idle 60]

The agents are those of the backend, each with a client of its own, in this one process and without torch. They make the
requests with which torch's agents assign ranks. A real cluster runs on the same machine.
"""

import argparse
import asyncio
import resource
import time
from pathlib import Path

import raftkv
from raftkv.client.recipes.rendezvous.torchrun.agent import Agent
from raftkv.client.recipes.rendezvous.torchrun.settings import Settings
from raftkv.errors import LockLost
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions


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


async def measure(cluster: Cluster, nodes: int, idle_s: float) -> None:
    clients = [await raftkv.connect(cluster.endpoints, timeout=30).__aenter__() for _ in range(nodes + 1)]
    names = [f"gpu-node-{number:04}.cluster.example.com" for number in range(nodes + 1)]
    *agents, spare = (
        Agent(kv, Settings("large", nodes, nodes, name, is_spare=True), lambda line: None)
        for kv, name in zip(clients, names, strict=True)
    )
    began = time.monotonic()
    assert set(await asyncio.gather(*map(start_workers, agents))) == {nodes}
    print(f"{nodes} agents have their ranks after {time.monotonic() - began:.1f} s")
    waiting = asyncio.ensure_future(start_workers(spare))
    await asyncio.sleep(3)

    lost = agents.pop(0)
    await clients[0].lease_revoke(int(lost.round.ids[lost.rank], 16) if lost.round else 0)  # as when it expires
    await clients[0].close()
    began = time.monotonic()
    assert set(await asyncio.gather(waiting, *map(restart, agents))) == {nodes}
    print(f"and again {time.monotonic() - began:.1f} s after rank 0 counts as lost")

    await asyncio.sleep(10)
    revision, written = (await clients[1].range("any")).revision, disk_writes(cluster)
    await asyncio.sleep(idle_s)
    revisions, written = (await clients[1].range("any")).revision - revision, disk_writes(cluster) - written
    assert not any(agent.is_round_over for agent in agents)
    print(f"{idle_s:g} idle seconds: {revisions} revisions; a member has written {written / 2**20:.2f} MiB to its disk")
    await asyncio.gather(*(agent.leave() for agent in [lost, spare, *agents]))
    await asyncio.gather(*(kv.close() for kv in clients))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1024)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--idle", type=float, default=60, help="seconds")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Cluster(ClusterOptions(size=options.members)) as cluster:
        cluster.start()
        asyncio.run(measure(cluster, options.nodes, options.idle))


if __name__ == "__main__":
    main()
