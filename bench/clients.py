"""What idle clients cost the busy ones: latency, CPU per request and memory, on three durable members.

    python bench/clients.py [--idle 5000] [--busy 500] [--seconds 10] [--rounds 3] [--output bench/results/clients.json]

Each busy client has one put in flight. The idle ones are connected to all members in equal parts. Rounds without and with them
alternate on the same cluster, so that a change of the machine's speed concerns both.
"""

import argparse
import asyncio
import json
import socket
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent))
sys.path.append(str(Path(__file__).resolve().parent.parent))  # last, so that an installed raftkv is measured

from drivers.raftkv_raw import RaftkvRawTarget
from machine import machine
from processes import HOST, Cluster, raise_open_files
from raftkv_cluster import RaftkvKind

from raftkv.wire.protocol import HELLO, PREFACE, hello_options, new_packer

WARM_UP_SECONDS = 1.0
GREETING = PREFACE + new_packer().pack([1, 0, [HELLO, hello_options(cluster_name=None, session=None, client="idle")]])

Row = dict[str, Any]


def connect_idle(cluster: Cluster, count: int) -> list[socket.socket]:
    """Clients that have greeted and read the answer."""
    clients = []
    for number in range(count):
        client = socket.create_connection(
            (HOST, cluster.members[number % len(cluster.members)].client_port), timeout=30
        )
        client.sendall(GREETING)
        clients.append(client)
    for client in clients:
        assert client.recv(65536), "a member has refused an idle client"
    return clients


async def put_all_the_time(target: RaftkvRawTarget, key: bytes, until: float, latencies: list[float]) -> None:
    value = bytes(128)
    while (started := time.monotonic()) < until:
        await target.put(key, value)
        latencies.append(time.monotonic() - started)


async def measure(cluster: Cluster, busy: list[RaftkvRawTarget], idle: int, seconds: float) -> Row:
    """One row, for clients that are connected already."""
    leader = cluster.leader()
    for duration in (WARM_UP_SECONDS, seconds):
        latencies: list[float] = []
        cpu_seconds, began = leader.cpu_seconds(), time.monotonic()
        keys = (b"key/%d" % number for number in range(len(busy)))
        until = began + duration
        await asyncio.gather(*(put_all_the_time(*one, until, latencies) for one in zip(busy, keys, strict=False)))
        took = time.monotonic() - began
        cpu_us = 1e6 * (leader.cpu_seconds() - cpu_seconds) / len(latencies)
    percentiles = statistics.quantiles(latencies, n=100)
    row = {
        "idle": idle,
        "busy": len(busy),
        "puts_per_second": len(latencies) / took,
        "p50_ms": 1e3 * percentiles[49],
        "p99_ms": 1e3 * percentiles[98],
        "worst_ms": 1e3 * max(latencies),
        "leader_cpu_us_per_put": cpu_us,
        "anonymous_mib": {member.name: member.memory_bytes()["anonymous"] >> 20 for member in cluster.members},
    }
    print(
        f"{idle:6} idle, {len(busy)} busy: {row['puts_per_second']:7.0f} puts/s, p50 {row['p50_ms']:6.1f} ms,"
        f" p99 {row['p99_ms']:6.1f} ms, worst {row['worst_ms']:6.0f} ms, leader {cpu_us:5.1f} us per put,"
        f" memory {max(row['anonymous_mib'].values())} MiB",
        flush=True,
    )
    return row


async def run(idle: int, busy: int, seconds: float, rounds: int) -> list[Row]:
    rows = []
    with Cluster(RaftkvKind()) as cluster:
        leader = cluster.leader()
        targets = [await RaftkvRawTarget.connect([leader.endpoint]) for _ in range(busy)]
        for _ in range(rounds):
            rows.append(await measure(cluster, targets, 0, seconds))
            clients = connect_idle(cluster, idle)
            rows.append(await measure(cluster, targets, idle, seconds))
            for client in clients:
                client.close()
        for target in targets:
            await target.close()
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--idle", type=int, default=5_000)
    parser.add_argument("--busy", type=int, default=500)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--output", type=Path)
    arguments = parser.parse_args()
    raise_open_files()
    facts = machine()
    rows = uvloop.run(run(arguments.idle, arguments.busy, arguments.seconds, arguments.rounds))
    if arguments.output:
        arguments.output.write_text(json.dumps({"machine": facts, "arguments": sys.argv[1:], "rows": rows}, indent=1))


if __name__ == "__main__":
    main()
