"""Many expiring keys on three members: their memory, a killed leader, and the expiry of all at once.

    python bench/expiring_keys.py [--keys 1000000] [--ttl 60]

The keys are written directly into a store, each with its own lease as after `put(ttl=)`. The members start on copies
of it, so all TTLs end at the same moment. A client puts a plain key every 50 ms, and its slowest put shows how long the
cluster was unavailable in each phase.
"""

import argparse
import asyncio
import json
import os
import re
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic

from drivers.worker import key_of
from kept_jobs import add_groups
from large_store import KEYS_PER_GROUP, PUTS, VALUE, fill
from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, Member, http_get
from raftkv_cluster import RaftkvKind

import raftkv
from raftkv.server.storage.data_directory import STORE_NAME
from raftkv.wire.key_leases import RANDOM_BYTES, key_lease_id

EXPIRY_S_MAX = 1800.0
TIMEOUT_S = 120.0
SETTLE_S = 10.0


def heap_mib(member: Member) -> int:
    """Resident memory without the pages of the mapped store, which the kernel may drop."""
    return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{member.pid}/status").read_text())[0]) // 1024


async def page(cluster: Cluster, path: str) -> bytes:
    status, body = await asyncio.to_thread(http_get, cluster.running()[0].client_port, path, TIMEOUT_S)
    if status != 200:
        raise BenchError(f"{path} has answered with status {status}")
    return body


async def wait_for_leases(cluster: Cluster, at_most: int, seconds_max: float) -> None:
    """Poll a metric, because counting the keys would itself load the cluster."""
    ends_at = monotonic() + seconds_max
    pattern = rb'raftkv_limit_used\{name="leases_max"\} (\S+)'
    while (left := float(re.findall(pattern, await page(cluster, "/metrics"))[0])) > at_most:
        if monotonic() > ends_at:
            raise BenchError(f"{left:,.0f} keys have not expired")
        await asyncio.sleep(0.5)


@asynccontextmanager
async def phase(name: str, cluster: Cluster, kv: raftkv.AsyncClient) -> AsyncIterator[None]:
    """Measure the block, and print its row of the table."""
    is_done = False

    async def slowest_put_s() -> float:
        slowest = 0.0
        while not is_done:
            sent_at = monotonic()
            with suppress(raftkv.RaftKVError):
                await kv.put("probe", "")
            slowest = max(slowest, monotonic() - sent_at)
            await asyncio.sleep(0.05)
        return slowest

    began_at, probe = monotonic(), asyncio.create_task(slowest_put_s())
    try:
        yield
    finally:
        is_done = True
    seconds, slowest = monotonic() - began_at, await probe
    term = json.loads(await page(cluster, "/status"))["term"]
    heaps = ", ".join(map(str, sorted(map(heap_mib, cluster.running()))))
    print(f"| {name} | {seconds:.1f} | {slowest:.2f} | {term} | {heaps} |", flush=True)


def write_store(file: Path, keys: int, ttl_s: int) -> None:
    def row(number: int) -> tuple[bytes, bytes, int]:
        key = key_of(number, PUTS.key_bytes)
        return key, VALUE, key_lease_id(key, os.urandom(RANDOM_BYTES))

    groups = (range(first, min(first + KEYS_PER_GROUP, keys)) for first in range(0, keys, KEYS_PER_GROUP))
    add_groups(file, (map(row, group) for group in groups), ttl_s * 1000)


async def measure(cluster: Cluster, keys: int, ttl_s: int) -> None:
    expires_at = monotonic() + ttl_s
    async with raftkv.connect([member.endpoint for member in cluster.members], timeout=TIMEOUT_S) as kv:
        await kv.limits_set({"leases_max": 3 * keys})
        print("| phase | seconds | slowest put, s | term | heap of each member, MiB |\n|---|---|---|---|---|")
        async with phase(f"holding {keys:,} keys", cluster, kv):
            await asyncio.sleep(min(SETTLE_S, ttl_s / 4))
        leader = cluster.leader()
        async with phase("the leader is killed", cluster, kv):
            await asyncio.to_thread(cluster.stop, [leader], signal.SIGKILL)
            await asyncio.sleep(min(SETTLE_S, ttl_s / 4))
        async with phase("until the first expiry", cluster, kv):
            await wait_for_leases(cluster, keys - 1, ttl_s + EXPIRY_S_MAX)
        async with phase("all expire", cluster, kv):
            await wait_for_leases(cluster, 0, EXPIRY_S_MAX)
        print(f"\nThe last key was deleted {monotonic() - expires_at:.0f} s after the end of its TTL.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help="the number of keys (default 1,000,000)")
    parser.add_argument("--ttl", type=int, default=60, help="their TTL in seconds (default 60)")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster's data is deleted
    print(f"{describe(machine())}\n")
    with tempfile.TemporaryDirectory() as folder, Cluster(RaftkvKind(), ready_seconds_max=300.0) as cluster:
        print(f"An empty member has a heap of {heap_mib(cluster.leader())} MiB.\n", flush=True)
        write_store(Path(folder, STORE_NAME), given.keys, given.ttl)
        fill(cluster, Path(folder, STORE_NAME), given.keys)
        asyncio.run(measure(cluster, given.keys, given.ttl))


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
