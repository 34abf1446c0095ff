"""Many expiring keys on three members: their memory, a killed leader, and the expiry of all at once.

    python bench/expiring_keys.py [--keys 1000000] [--expire-after 600]

Each key gets the TTL that ends --expire-after seconds after the start, so the writes must take less than that. One more
client puts a plain key every 50 ms, and its slowest put shows how long the cluster was unavailable in each phase.
The change of leader comes before the expiry, and delays it as it would in production.
"""

import argparse
import asyncio
import json
import re
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic

from machine import describe, machine, use_optimized_python
from processes import BenchError, Cluster, Member, http_get
from raftkv_cluster import RaftkvKind

import raftkv

IN_FLIGHT = 256
TIMEOUT_S = 120.0
SETTLE_S = 15.0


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


async def measure(cluster: Cluster, keys: int, expire_after_s: float) -> None:
    endpoints = [member.endpoint for member in cluster.members]
    numbers, expires_at = iter(range(keys)), monotonic() + expire_after_s

    async def write() -> None:
        for number in numbers:
            ttl = expires_at - monotonic()
            if ttl < SETTLE_S:
                raise BenchError(f"only {number:,} keys were written in time: raise --expire-after")
            await kv.put(f"session/{number:024}", bytes(16), ttl=ttl)

    async with (
        raftkv.connect(endpoints, timeout=TIMEOUT_S) as kv,
        raftkv.connect(endpoints, timeout=TIMEOUT_S) as other,
    ):
        await kv.limits_set({"leases_max": 3 * keys})
        print("| phase | seconds | slowest put, s | term | heap of each member, MiB |\n|---|---|---|---|---|")
        async with phase("empty", cluster, other):
            await asyncio.sleep(1)
        async with phase(f"writing {keys:,} keys", cluster, other):
            await asyncio.gather(*(write() for _ in range(IN_FLIGHT)))
        leader = cluster.leader()
        async with phase("the leader is killed", cluster, other):
            await asyncio.to_thread(cluster.stop, [leader], signal.SIGKILL)
            await asyncio.sleep(SETTLE_S)
        async with phase("until the first expiry", cluster, other):
            await wait_for_leases(cluster, keys - 1, 2 * expire_after_s)
        async with phase("all expire", cluster, other):
            await wait_for_leases(cluster, 0, 2 * expire_after_s)
        print(f"\nThe last key was deleted {monotonic() - expires_at:.0f} s after the end of its TTL.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help="the number of keys (default 1,000,000)")
    parser.add_argument("--expire-after", type=float, default=600.0, help="seconds until all expire (default 600)")
    given = parser.parse_args()
    use_optimized_python()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the cluster's data is deleted
    print(f"{describe(machine())}\n")
    with Cluster(RaftkvKind()) as cluster:
        asyncio.run(measure(cluster, given.keys, given.expire_after))


if __name__ == "__main__":
    try:
        main()
    except BenchError as error:
        sys.exit(str(error))
