"""The memory of members over hours of a light load, in virtual time. It fails if the memory does not stay level.

    TMPDIR=/dev/shm python bench/memory_over_time.py --hours 6

Complete members (ports, service, log, LMDB store and their threads) and asyncio clients run in this process, so the
figures are the sum of all. Only the clocks are replaced, and a tick is longer. The load: puts on 10,000 keys, a watch
on them, locks, jobs, and clients that connect, use a lease and a watch, and leave. Linux only.
"""

import argparse
import asyncio
import contextlib
import itertools
import random
import selectors
import socket
import sys
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, AsyncIterator, Awaitable, Callable, NamedTuple

import msgpack

if TYPE_CHECKING:
    from raftkv.server.server import Server

KEYS = 10_000
TICK_MS = 500  # twenty times the real one, or idle ticks would take most of the CPU time
ITERATION_S = 0.0001  # of a busy event loop: some work continues in each iteration until a time has come
ROUND_S = 40
PUTS_IN_FLIGHT = 5
TTL_S = 7 * 86_400  # the client renews leases in a thread, which cannot follow virtual time
SAMPLE_S = 1800
GROWTH_MIB_MAX = 2.0  # for each member, in the second half of the run
# A leak can hide in memory that the allocator has in reserve. But so many objects may wait for a member's next garbage
# collection (GC_THRESHOLDS in server/main.py).
OBJECTS_GROWTH_MAX = 50_000


class VirtualTime(selectors.DefaultSelector):
    """A selector that advances the clocks instead of waiting, unless a thread has work."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 1000.0
        self.threads_are_busy: Callable[[], bool] = lambda: False

    def replace_clocks(self) -> None:
        """Call it before raftkv is imported: some of its modules import the functions by name."""
        epoch_s = time.time()
        time.monotonic = lambda: self.now_s
        time.time = lambda: epoch_s + self.now_s
        time.clock_gettime = lambda clock: self.now_s
        time.clock_gettime_ns = lambda clock: int(self.now_s * 1e9)

    def select(self, timeout: float | None = None) -> Any:
        if timeout != 0 and self.threads_are_busy():
            return super().select(1.0)
        events = super().select(0)
        self.now_s += timeout if timeout and not events else ITERATION_S
        return events


class VirtualLoop(asyncio.SelectorEventLoop):
    """Its time stands still while an executor or the journal of one of `servers` has work."""

    def __init__(self, clock: VirtualTime) -> None:
        super().__init__(clock)
        self.servers: list[Server] = []
        self._running: set[asyncio.Future[Any]] = set()
        clock.threads_are_busy = lambda: bool(self._running) or any(s.member.journal._in_thread for s in self.servers)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        future = super().run_in_executor(executor, func, *args)
        self._running.add(future)
        future.add_done_callback(self._running.discard)
        return future


class Sample(NamedTuple):
    """`own_mib`: the anonymous memory of the process. `objects`: the blocks that Python has allocated."""

    own_mib: float
    objects: int


def take_sample() -> Sample:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return Sample(int(status["RssAnon"].split()[0]) / 1024, sys.getallocatedblocks())


def free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@contextlib.asynccontextmanager
async def cluster(loop: VirtualLoop, size: int, limits: dict[str, int]) -> AsyncIterator[str]:
    """Run the members, and yield their endpoints."""
    from raftkv.server import main
    from raftkv.server.config.config import load_config
    from raftkv.server.member import member
    from raftkv.server.member.joining import prepare_membership
    from raftkv.server.server import Server
    from raftkv.server.storage.data_directory import DataDirectory

    member.TICK_MS = TICK_MS
    addresses = free_addresses(2 * size)
    initial = ",".join(f"n{number}={addresses[size + number]}" for number in range(size))
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-") as folder, contextlib.ExitStack() as directories:
        for number in range(size):
            path = Path(folder, f"n{number}")
            flags = {"name": path.name, "data_dir": str(path), "initial_cluster": initial}
            flags |= {"listen": addresses[number], "listen_peer": addresses[size + number]}
            flags |= {"heartbeat_ms": str(2 * TICK_MS), "election_timeout_ms": str(20 * TICK_MS)}
            config = load_config(flags, {}, directory=Path(folder))
            config = replace(config, limits=replace(config.limits, **limits))
            directory = directories.enter_context(DataDirectory(path))
            membership = await prepare_membership(config, directory)
            loop.servers.append(Server(config, membership, directory, draw_ticks=random.Random(number).randint))
        main._tune_garbage_collection()
        for server in loop.servers:
            await server.start()
        try:
            while not all(server.view.readiness()[0] for server in loop.servers):
                await asyncio.sleep(1)
            yield ",".join(addresses[:size])
        finally:
            for server in loop.servers:
                await server.shut_down(loop.time())


async def repeat(action: Callable[[int], Awaitable[None]]) -> None:
    for number in itertools.count():
        await action(number)
        await asyncio.sleep(ROUND_S)


async def visit(endpoints: list[str], number: int) -> None:
    """Connect, begin a session and a watch, put a key on a lease, and leave.

    It does without the client library, whose garbage would count as the members' memory.
    """
    from raftkv.client.sansio import requests
    from raftkv.wire.commands import OK
    from raftkv.wire.protocol import ACK, HELLO, PREFACE, hello_options

    loop, key, lease = asyncio.get_running_loop(), f"visitors/{number}", number + 1
    hello = [HELLO, hello_options(cluster_name=None, session=lease.to_bytes(16), client="visitor")]
    watch = requests.watch(key, None, None, 0, False, None)
    commands = [hello, watch, requests.lease_grant(10, lease), requests.put(key, "here", lease)]
    host, port = endpoints[number % len(endpoints)].split(":")
    answers = msgpack.Unpacker(read_size=4096, strict_map_key=False)
    with socket.create_connection((host, int(port))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setblocking(False)
        connection.sendall(PREFACE)
        for request_id, command in enumerate(commands, 1):
            notice = b"" if command is hello else msgpack.packb([0, 0, [ACK, 1, True]])
            connection.sendall(notice + msgpack.packb([request_id, 0, command]))
            while not (found := [answer for answered, answer in answers if answered == request_id]):
                received = await loop.sock_recv(connection, 4096)
                assert received, "the member keeps the connection"
                answers.feed(received)
            assert found[0][0] == OK, found


async def run_load(endpoints: str, puts_per_s: int, value_bytes: int) -> None:
    """Until it is cancelled. Locks and jobs have a new name each time."""
    import raftkv

    chance = random.Random(1)
    async with raftkv.connect(endpoints) as kv, kv.lease(TTL_S) as lease, asyncio.TaskGroup() as tasks:
        jobs = kv.jobs("work", lease=lease)

        async def put(_: int) -> None:
            for _ in range(puts_per_s * ROUND_S // PUTS_IN_FLIGHT):
                keys = chance.sample(range(KEYS), PUTS_IN_FLIGHT)
                await asyncio.gather(*(kv.put(f"keys/{key}", chance.randbytes(value_bytes)) for key in keys))

        async def watch() -> None:
            async with kv.watch(prefix="keys/") as events:
                async for _ in events:
                    pass

        async def lock(number: int) -> None:
            async with kv.lock(f"lock-{number}", lease=lease):
                await kv.get("keys/0")

        async def run_job(number: int) -> None:
            await jobs.submit(f"job {number}", keep=300)
            claim = await jobs.claim(0)
            await claim.complete("done")

        tasks.create_task(watch())
        for action in (put, lock, run_job, partial(visit, endpoints.split(","))):
            tasks.create_task(repeat(action))


async def measure(loop: VirtualLoop, chosen: argparse.Namespace) -> list[Sample]:
    limits = {name: int(value) for name, value in (limit.split("=") for limit in chosen.limit)}
    samples = []
    async with cluster(loop, chosen.members, limits) as endpoints, asyncio.TaskGroup() as tasks:
        load = tasks.create_task(run_load(endpoints, chosen.puts, chosen.value_bytes))
        print("hours  revision  log entries  log MiB  sessions  objects  own MiB  CPU s")
        for number in range(round(chosen.hours * 3600 / SAMPLE_S) + 1):
            await asyncio.sleep(SAMPLE_S if number else 0)
            member = loop.servers[0].member
            log, store, sample = member.raft.log, member.storage.store, take_sample()
            samples.append(sample)
            print(
                f"{number * SAMPLE_S / 3600:5.1f} {store.revision:9} {log.last_index - log.start_index:12}"
                f" {log.held_bytes / 2**20:8.1f} {len(store.sessions):9} {sample.objects:8} {sample.own_mib:8.1f}"
                f" {time.process_time():6.0f}",
                flush=True,
            )
        load.cancel()
    return samples


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hours", type=float, default=6, help="of virtual time (default 6)")
    parser.add_argument("--members", type=int, default=1, help="of the cluster (default 1)")
    parser.add_argument("--puts", type=int, default=2, help="each second (default 2)")
    parser.add_argument("--value-bytes", type=int, default=8192, help="default 8192: the log is full after an hour")
    parser.add_argument("--limit", action="append", default=[], metavar="NAME=NUMBER", help="a limit of the members")
    chosen = parser.parse_args()
    clock = VirtualTime()
    clock.replace_clocks()
    loop = VirtualLoop(clock)
    samples = loop.run_until_complete(measure(loop, chosen))
    middle, last = samples[len(samples) // 2], samples[-1]
    grown_mib, more_objects = last.own_mib - middle.own_mib, last.objects - middle.objects
    is_level = grown_mib <= GROWTH_MIB_MAX * chosen.members and more_objects <= OBJECTS_GROWTH_MAX
    print(f"{'level' if is_level else 'GROWS'}: {grown_mib:+.1f} MiB, {more_objects:+} objects in the second half")
    return 0 if is_level else 1


if __name__ == "__main__":
    sys.exit(main())
