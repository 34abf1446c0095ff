"""What ordinary calls cost a member when there are 1,000, 10,000 and 100,000 keys, waiters or jobs.

    python bench/growth.py [--sizes 1000,10000,100000] [--claims 1000,10000,100000] [--output bench/results/growth.json]

Frames go into the native port of a one-member cluster on LMDB, as in bench/holds.py: CPU time of the thread, so that a busy machine matters
little. "Longest" is the longest time for which the member's loop is held. `--claims` adds what needs clients: claims of waiting queue items and
jobs on three real members, with the CPU time of all three, and the leader's memory after many clients have come and gone.
"""

import argparse
import asyncio
import gc
import json
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Callable

sys.path.insert(0, str(Path(__file__).resolve().parent))
sys.path.append(str(Path(__file__).resolve().parent.parent))  # last, so that an installed raftkv is measured

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

from holds import END, PREFIX, Bench, ranged
from machine import machine
from processes import Cluster, Member, cpu_seconds_of
from raftkv_cluster import RaftkvKind

import raftkv
from raftkv.client.lease_schedule import NEVER, Renewal, RenewalSchedule
from raftkv.daemon.main import GC_THRESHOLDS
from raftkv.recipes.semaphore import SHORT_QUEUE
from raftkv.wire import commands as c
from raftkv.wire.pools import CREATE, POOL_DELETE, POOL_RELEASE, POOL_REQUEST, POOL_SET
from raftkv.wire.protocol import KEEP_ALIVE

REPEATED = 50  # how often a call is made whose cost is small
POOL_REQUESTS_MAX = 5_000  # as in holds.LIMITS; the default is 1,500
CLAIMS = 200
FILLERS = 200
BATCH = 500
LEASE_TTL_MS = 3_600_000
CLIENTS_MAX = 2_000
SETTLE_S = 10.0  # members give memory back now and then
Row = dict[str, Any]


class Growth:
    """The rows of one size."""

    def __init__(self, bench: Bench, size: int) -> None:
        self._bench = bench
        self._size = size
        self.rows: list[Row] = []

    def measure(self, name: str, operations: int, make: Callable[[int], bytes], calls: int = 1) -> None:
        """`operations`: how many of what the name says one call does."""
        times = []
        for number in range(calls):
            if not self._bench.member.storage.has_room:
                self._bench.commit()
            times.append(list(self._bench.turns(make(number))))
        whole_us = 1e6 * sum(map(sum, times)) / (operations * calls)
        self.add(name, whole_us, 1e3 * max(map(max, times)))

    def add(self, name: str, cpu_us: float, longest_ms: float | None) -> None:
        self.rows.append({"what": name, "size": self._size, "cpu_us": cpu_us, "longest_ms": longest_ms})
        held = "" if longest_ms is None else f", longest {longest_ms:.1f} ms"
        print(f"{self._size:>7,} {name:<55} {cpu_us:10.1f} us{held}", flush=True)

    def add_memory(self, name: str, size_bytes: float) -> None:
        self.rows.append({"what": name, "size": self._size, "bytes": round(size_bytes)})
        print(f"{self._size:>7,} {name:<55} {size_bytes:10,.0f} bytes", flush=True)


def own_memory_bytes() -> int:
    fields = Path("/proc/self/status").read_text().split("RssAnon:")[1].split()
    return int(fields[0]) * 1024


def member_rows(size: int) -> list[Row]:
    """What a member does by itself. Call it in a new process, for the memory."""
    return asyncio.run(measure_member(size))


async def measure_member(size: int) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as directory:
        bench = Bench(f"{directory}/store.mdb", size)
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        growth = Growth(bench, size)
        memory = own_memory_bytes()
        bench.put_all(b"v" * 100)
        bench.commit()
        while not bench.member.storage.store.release_committed(100_000):
            pass
        growth.add_memory("memory per key", (own_memory_bytes() - memory) / size)
        first = ranged(limit=1)
        growth.measure("get --prefix --count-only, the first time", 1, lambda _: bench.read(ranged(c.COUNT_ONLY)))
        growth.measure("get --prefix --count-only, again", 1, lambda _: bench.read(ranged(c.COUNT_ONLY)), REPEATED)
        growth.measure("first key of a prefix, with etcd's count", 1, lambda _: bench.read(first), REPEATED)
        joined = ranged(c.KEYS_ONLY | c.UNCOUNTED, limit=2, order=c.SORT_DESCEND, target=c.SORT_CREATE)
        growth.measure("first waiter that joins a queue of keys", 1, lambda _: bench.read(joined))
        growth.measure(
            "each further waiter: put, and read the key before it",
            1,
            lambda number: bench.write([c.TXN, 0, [], [[c.PUT, 0, PREFIX + b"w%d" % number, b"", 0, 0], joined], []]),
            REPEATED,
        )
        growth.measure(
            "a waiter joins a semaphore's queue",
            1,
            lambda number: (
                bench.write([c.PUT, 0, PREFIX + b"x%d" % number, b"", 0, 0])
                + bench.read(ranged(c.UNCOUNTED, limit=SHORT_QUEUE))
                + bench.read(joined)
            ),
            REPEATED,
        )
        growth.measure("delete of a prefix, per key", size, lambda _: bench.write([c.DELETE_RANGE, 0, PREFIX, END, 0]))
        bench.commit()
        leases(bench, growth, size)
        pools(bench, growth, min(size, POOL_REQUESTS_MAX))
        bench.member.storage.store.close()
    return growth.rows


def leases(bench: Bench, growth: Growth, size: int) -> None:
    """Leases with a key each: their grants, renewals and ends, and the client that keeps them."""
    ids = range(1_000, 1_000 + size)

    def batches(make: Callable[[int], list[Any]]) -> Callable[[int], bytes]:
        return lambda number: bench.write(*(make(lease) for lease in ids[number * BATCH : (number + 1) * BATCH]))

    calls = size // BATCH
    growth.measure("grant of a lease", BATCH, batches(lambda lease: [c.LEASE_GRANT, 0, lease, LEASE_TTL_MS]), calls)
    growth.measure(
        "put of a key with a lease", BATCH, batches(lambda lease: [c.PUT, 0, b"l%d" % lease, b"", lease, 0]), calls
    )
    growth.measure("renewal of a lease", BATCH, lambda _: bench.read([KEEP_ALIVE, list(ids[:BATCH])]), REPEATED)
    growth.measure("end of a lease with a key", BATCH, batches(lambda lease: [c.LEASE_REVOKE, 0, lease]), calls)
    schedule, draw = RenewalSchedule(), random.Random(1).random
    for lease in ids:
        schedule.add(Renewal(lease, 60.0, 0.0, draw, lambda: None))
    began, renewed = time.thread_time(), 0
    while renewed < size and (now := schedule.next_at()) < NEVER:
        while due := schedule.start_due(now):
            schedule.on_answer(due, now, now, [60_000] * len(due))
            renewed += len(due)
    growth.add("renewal by the client that keeps them", 1e6 * (time.thread_time() - began) / renewed, None)


def pools(bench: Bench, growth: Growth, size: int) -> None:
    lease: list[Any] = [c.LEASE_GRANT, 0, 7, LEASE_TTL_MS]
    pool: list[Any] = [POOL_SET, 0, "gpus", CREATE, {"capacity": {"gpu": 8, "mem": 1_000}, "backfill": True}]
    for _ in bench.turns(bench.write(lease, pool)):
        pass
    growth.measure(
        f"request of a pool, {size:,} at once",
        BATCH,
        lambda number: bench.write(
            *(
                [POOL_REQUEST, 0, f"r{number * BATCH + one}", 7, {"gpus": {"gpu": 1 + one % 3, "mem": 1}}, {}]
                for one in range(BATCH)
            )
        ),
        size // BATCH,
    )
    requests = bench.member.storage.store._state.pools.requests

    def release(_: int) -> bytes:
        held = next(iter(requests.granted.values()))
        return bench.write([POOL_RELEASE, 0, held.id, held.token])

    growth.measure("release of a grant, which grants the next", 1, release, REPEATED)
    for _ in bench.turns(bench.write([c.LEASE_REVOKE, 0, 7], [POOL_DELETE, 0, "gpus"])):
        pass


async def claim_rows(size: int, endpoints: str, pids: list[int], leader: Member) -> list[Row]:
    """Claims while `size` items or jobs wait; CPU time of all members."""
    rows: list[Row] = []
    async with raftkv.connect(endpoints, timeout=60) as kv:
        queue, jobs = kv.queue(f"q{size}"), kv.jobs(f"j{size}")
        fillers: dict[str, Callable[[int], Any]] = {
            "claim of a queue item": lambda number: queue.put(str(number)),
            "claim of a job": lambda number: jobs.submit(str(number)),
        }
        for name, fill in fillers.items():
            for start in range(0, size, FILLERS):
                await asyncio.gather(*(fill(number) for number in range(start, min(start + FILLERS, size))))
            source = queue if name.endswith("item") else jobs
            cpu_before, began = sum(map(cpu_seconds_of, pids)), time.perf_counter()
            for _ in range(CLAIMS):
                await source.claim()
            cpu_us = 1e6 * (sum(map(cpu_seconds_of, pids)) - cpu_before) / CLAIMS
            rows.append({"what": name, "size": size, "cpu_us": cpu_us, "longest_ms": None})
            rate = CLAIMS / (time.perf_counter() - began)
            print(f"{size:>7,} {name:<55} {cpu_us:10.1f} us, {rate:.0f} a second", flush=True)
    clients = min(size, CLIENTS_MAX)
    before = leader.memory_bytes()["anonymous"]

    async def come_and_go() -> None:
        async with raftkv.connect(leader.endpoint, timeout=60) as kv:
            await kv.get("key")

    for _ in range(0, clients, FILLERS):
        await asyncio.gather(*(come_and_go() for _ in range(FILLERS)))
    await asyncio.sleep(SETTLE_S)
    name = f"memory after {clients:,} clients that came and left"
    rows.append({"what": name, "size": size, "bytes": leader.memory_bytes()["anonymous"] - before})
    print(f"{size:>7,} {name:<55} {rows[-1]['bytes']:10,} bytes", flush=True)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sizes", default="1000,10000,100000")
    parser.add_argument("--claims", default="")
    parser.add_argument("--output", type=Path)
    arguments = parser.parse_args()
    sizes = [int(size) for size in arguments.sizes.split(",")]
    facts = machine()
    with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as processes:
        rows = [row for part in processes.map(member_rows, sizes) for row in part]
    if arguments.claims:
        with Cluster(RaftkvKind()) as cluster:
            pids = [member.process.pid for member in cluster.members]
            for size in map(int, arguments.claims.split(",")):
                endpoints = ",".join(member.endpoint for member in cluster.members)
                rows += asyncio.run(claim_rows(size, endpoints, pids, cluster.leader()))
    if arguments.output:
        arguments.output.write_text(json.dumps({"machine": facts, "arguments": sys.argv[1:], "rows": rows}, indent=1))


if __name__ == "__main__":
    main()
