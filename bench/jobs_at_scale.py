"""What jobs cost in a queue with 1,000 kept jobs, and in one with a million.

    python bench/jobs_at_scale.py [--kept 1000000] [--workers 500]

Both clusters have three members, users, and idle workers. A tenth as many jobs as are kept are delayed, and another
tenth expires in the last row. A cost is the CPU time of the members and the clients together, for one call. The
clusters alternate, because the speed of a shared machine can halve within a minute. bench/README.md says when the
exit code is 1.
"""

import argparse
import asyncio
import math
import shutil
import signal
import sys
import time
from base64 import urlsafe_b64encode
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any, Awaitable, Callable, Final, Iterator, NamedTuple

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parent))

from kept_jobs import Copy, Original, add_copies
from loop_steps import LongestStep
from processes import BenchError, Cluster, Member, wait_until
from raftkv_cluster import RaftkvKind
from ratios import interval, median_text

import raftkv
from raftkv.jobs.storage.delays import OWN_LEASES_MAX
from raftkv.jobs.storage.leases import JOBS_PER_LEASE
from raftkv.server.api.reports import LONG_RANGE_KEYS
from raftkv.server.storage.data_directory import STORE_NAME
from raftkv.server.store.keyspace.page_sums import SUMS_SUFFIX

QUEUE: Final = "team/jobs"
PASSWORD: Final = "bench-secret"
SMALL_KEPT: Final = 1_000
KEEP_S: Final = 30 * 86_400
DELAYS_S: Final = [3_600 * hours for hours in (2, 3, 5, 8, 13, 24, 48, 168)]
WORKERS_PER_CLIENT: Final = 50
CALLS: Final = 60
SETTLE_S: Final = 3.0  # for what the members do after a call has returned
ROUNDS_MAX: Final = 10
RATIO_MAX: Final = 2.0
SINGLE_RATIO_MAX: Final = 10.0
"""For what happens only once, and so has no interval. A call that reads the whole queue has a ratio above 100."""
STEP_MS_MAX: Final = 50.0


class Figures(NamedTuple):
    cpu_ms: list[float]
    """The mean cost of a call in each round."""
    steps_ms: list[float]
    """The longest step of each member."""
    is_bounded: bool
    """Whether the cost must not depend on the size."""


class MeasuredKind(RaftkvKind):
    """Members that record their longest step."""

    def command(self, member: Member, members: list[Member]) -> list[str]:
        words = super().command(member, members)
        recorder = [sys.executable, str(Path(__file__).resolve().with_name("loop_steps.py")), str(steps_file(member))]
        return [*recorder, *words[words.index("serve") :], "--allow-insecure-peers"]


def steps_file(member: Member) -> Path:
    return member.data_dir.with_suffix(".steps")


def endpoints(members: list[Member]) -> str:
    return ",".join(member.endpoint for member in members)


def connect(members: list[Member], user: str = "ann") -> Any:
    return raftkv.connect(endpoints(members), user=user, password=PASSWORD, timeout=120)


async def add_users(cluster: Cluster) -> None:
    async with raftkv.connect(endpoints(cluster.members), timeout=30) as kv:
        await kv.role_add("team")
        await kv.role_grant_permission("team", "readwrite", prefix="team/")
        for user, role in (("root", "root"), ("ann", "team")):
            await kv.user_add(user, PASSWORD)
            await kv.user_grant_role(user, role)
        await kv.auth_enable()


async def fill(cluster: Cluster, kept: int) -> list[int]:
    """Give the queue its jobs. Returns the leases of those that are to expire."""
    async with connect(cluster.members) as kv, kv.jobs(QUEUE) as jobs:
        ended = await jobs.submit("train", job_id="original-kept", keep=KEEP_S)
        await (await jobs.claim()).complete()
        for _ in range(20):
            await jobs.submit("train", keep_failed=KEEP_S)
            await (await jobs.claim()).fail("no such file", retry=False)
        await jobs.submit_all([raftkv.NewJob("train", delay=KEEP_S)] * OWN_LEASES_MAX)
        delayed = [await jobs.submit("train", job_id=f"original-{each}s", delay=each) for each in DELAYS_S]
        stored = (await kv.range(prefix=QUEUE + "/")).kvs
        kept_job, *delayed_jobs = (
            Original(job.id, job.order, [each for each in stored if each.key.endswith(b"/" + job.id.encode())])
            for job in (ended, *delayed)
        )
        tenth = kept // 10
        expiring, staying = [
            [(await kv.lease_grant(KEEP_S)).id for _ in range(math.ceil(count / JOBS_PER_LEASE))]
            for count in (tenth, kept)
        ]
        count = kept + 2 * tenth
        first = await kv.increment(QUEUE + "/n", count) - count + 1

    def copies() -> Iterator[Copy]:
        """The jobs of each lease are spread over the whole table, as they are with random ids."""
        for number in range(count):
            block, place = divmod(number, count // tenth)
            job_id = f"{number * (2**48 // count):012x}"
            if place == 0:
                yield Copy(delayed_jobs[block % len(delayed_jobs)], job_id, first + number, 0)
            elif place == 1:
                yield Copy(kept_job, job_id, first + number, expiring[block % len(expiring)])
            else:
                yield Copy(kept_job, job_id, first + number, staying[(10 * block + place) % len(staying)])

    # The first member commits its store. The others run on for a moment, so that their logs have all that is in it.
    source, *others = cluster.members
    await asyncio.sleep(SETTLE_S)
    cluster.stop([source], signal.SIGTERM)
    await asyncio.sleep(1)
    cluster.stop(others, signal.SIGTERM)
    add_copies(store_file(source), copies())
    for member in others:
        for suffix in ("", SUMS_SUFFIX):
            shutil.copyfile(f"{store_file(source)}{suffix}", f"{store_file(member)}{suffix}")
    for member in cluster.members:
        cluster.start(member)
    cluster.wait_ready()
    return expiring


def store_file(member: Member) -> Path:
    return member.data_dir / "store" / STORE_NAME


def ranges_read(member: Member) -> int:
    """How often the member has read the queue because another one had it in order."""
    return member.data_dir.with_suffix(".log").read_text().count("ready to list the")


class Meter:
    """Measures the rows of one cluster."""

    def __init__(self, cluster: Cluster, round_lock: asyncio.Lock) -> None:
        """`round_lock` is shared with the other cluster. It serves its waiters in order, so their rounds alternate."""
        self._round_lock = round_lock
        self._members = cluster.members
        self._steps = [LongestStep(steps_file(member)) for member in cluster.members]
        self.rows: dict[str, Figures] = {}
        self.take_steps_ms()  # a member loads its store before it serves

    def take_steps_ms(self) -> list[float]:
        return [1000 * longest.take_s() for longest in self._steps]

    def _cpu_s(self) -> float:
        """Of the clients and the members together."""
        return time.process_time() + sum(member.cpu_seconds() for member in self._members)

    async def row(
        self, title: str, call: Callable[[int], Awaitable[object]], calls: int = CALLS, *, is_bounded: bool = True
    ) -> None:
        cpu_ms, size = [], math.ceil(calls / ROUNDS_MAX)
        for first in range(0, calls, size):
            numbers = range(first, min(first + size, calls))
            async with self._round_lock:
                before_s = self._cpu_s()
                for number in numbers:
                    await call(number)
                cpu_ms.append(1000 * (self._cpu_s() - before_s) / len(numbers))
        self.rows[title] = figures = Figures(cpu_ms, self.take_steps_ms(), is_bounded)
        print(f"{title}: {median(cpu_ms):.1f} ms, steps {steps_text(figures)}", file=sys.stderr)


async def start_workers(stack: AsyncExitStack, cluster: Cluster, numbers: range, done: "asyncio.Queue[str]") -> None:
    async def work(kv: Any, name: str) -> None:
        async with kv.jobs(QUEUE, worker=name, ttl=60) as jobs:
            async for claim in jobs.claims():
                await claim.complete()
                done.put_nowait(claim.id)

    async def stop(tasks: list[asyncio.Task[None]]) -> None:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    kv = await stack.enter_async_context(connect(cluster.members))
    stack.push_async_callback(stop, [asyncio.create_task(work(kv, f"m{number}")) for number in numbers])
    while await kv.count(QUEUE + "/idle/") < numbers.stop - 1:  # the coordinator has no such key
        await asyncio.sleep(0.1)


async def open_console(stack: AsyncExitStack, member: Member) -> Callable[[int], Awaitable[None]]:
    """Returns a function that reads the pages of the queue, each until it is complete."""
    jar = aiohttp.CookieJar(unsafe=True)
    http = await stack.enter_async_context(aiohttp.ClientSession(cookie_jar=jar, raise_for_status=True))
    api = f"http://{member.endpoint}/api/v1/"
    token = (await (await http.get(api + "session")).json())["change_token"]
    await http.post(api + "login", json={"user": "ann", "password": PASSWORD}, headers={"X-Raftkv-Change": token})
    queue = "queues/" + urlsafe_b64encode(b"jobs:" + QUEUE.encode()).decode().rstrip("=")
    lists = [f"{queue}/jobs?state={state}" for state in ("", "submitted", "queued", "succeeded", "failed")]

    async def read_pages(_: int) -> None:
        for path in ("queues", queue, *lists):
            while not (await (await http.get(api + path)).json()).get("complete", True):
                await asyncio.sleep(0.5)

    return read_pages


async def list_in_each_state(jobs: Any) -> None:
    for state in (None, "submitted", "queued", "succeeded", "failed"):
        await jobs.list(state=state, limit=10)


async def list_and_restart(cluster: Cluster, meter: Meter, kept: int) -> Member:
    """The rows in which members read the whole queue. Returns a follower that no client has used since its start."""

    async def until_read(members: list[Member], count: int) -> None:
        if kept >= LONG_RANGE_KEYS:
            what = "the members read the queue"
            await asyncio.to_thread(wait_until, lambda: sum(map(ranges_read, members)) >= count, what, 300, 0.2)

    async with connect(cluster.members) as kv, kv.jobs(QUEUE) as jobs:
        await meter.row("the first five lists of the cluster", lambda _: list_in_each_state(jobs), 1, is_bounded=False)
    await meter.row("the other members read the queue", lambda _: until_read(cluster.members, 2), 1, is_bounded=False)
    async with connect(cluster.members, "root") as root:
        leader = await root.move_leader()
    member = next(member for member in cluster.members if member.name != leader["name"])
    cluster.stop([member], signal.SIGTERM)
    count = ranges_read(member) + 1
    cluster.start(member)
    cluster.wait_ready()
    meter.take_steps_ms()
    await meter.row("a restarted member reads it", lambda _: until_read([member], count), 1, is_bounded=False)
    return member


async def measure_both(clusters: list[tuple[Cluster, int]], workers: int) -> list[dict[str, Figures]]:
    """The rows of each cluster, given with its number of kept jobs."""
    round_lock, prepared = asyncio.Lock(), []
    for cluster, kept in clusters:  # this blocks the event loop, so it comes before any worker starts
        print(f"{kept:,} kept jobs", file=sys.stderr)
        await add_users(cluster)
        expiring = await fill(cluster, kept)
        meter = Meter(cluster, round_lock)
        prepared.append((cluster, meter, expiring, await list_and_restart(cluster, meter, kept)))
    together = asyncio.Barrier(len(prepared))
    return await asyncio.gather(*(measure(*each, workers, together) for each in prepared))


async def measure(
    cluster: Cluster, meter: Meter, expiring: list[int], restarted: Member, workers: int, together: asyncio.Barrier
) -> dict[str, Figures]:
    groups = [range(workers)[first : first + WORKERS_PER_CLIENT] for first in range(0, workers, WORKERS_PER_CLIENT)]
    done: asyncio.Queue[str] = asyncio.Queue()
    async with AsyncExitStack() as stack:
        root = await stack.enter_async_context(connect(cluster.members, "root"))
        kv = await stack.enter_async_context(connect(cluster.members))
        jobs = await stack.enter_async_context(kv.jobs(QUEUE))
        read_pages = await open_console(stack, restarted)

        async def claim(number: int) -> None:
            await jobs.unblock(f"held-{number}")
            await done.get()

        async def wait(_: int) -> None:
            await jobs.wait((await jobs.submit("train", keep=KEEP_S)).id)

        async def list_jobs(_: int) -> None:
            await list_in_each_state(jobs)

        async def change_leader(number: int) -> None:
            await root.move_leader(restarted.name)
            await wait(number)
            await asyncio.sleep(SETTLE_S)

        async def expire(number: int) -> None:
            for lease in expiring:  # the leader ends them one after the other, too
                await kv.lease_revoke(lease)
            for member in cluster.members:  # a follower may need longer, and answers a stale read only afterwards
                async with connect([member]) as there:
                    await there.range(QUEUE + "/n", stale=True)
            await wait(number)
            await asyncio.sleep(SETTLE_S)

        await together.wait()
        await meter.row("the first pages of its console", read_pages, 1)
        await meter.row(
            f"{WORKERS_PER_CLIENT} workers start",
            lambda number: start_workers(stack, cluster, groups[number], done),
            len(groups),
        )
        await meter.row("an idle second", lambda _: asyncio.sleep(1), 5)
        await meter.row("submit", lambda number: jobs.submit("train", job_id=f"held-{number}", hold=True, keep=KEEP_S))
        await meter.row("submit with a delay", lambda _: jobs.submit("train", delay=DELAYS_S[-1]))
        await meter.row("release, claim and complete", claim)
        await meter.row("submit and wait", wait)
        await meter.row("five lists of 10 jobs", list_jobs, 20)
        await meter.row("the newest 20 jobs", lambda _: jobs.list(newest_first=True, limit=20), 20)
        await meter.row("seven pages of the console", read_pages, 10)
        await meter.row("a change of leader, to that member", change_leader, 1)
        await meter.row("the first five lists after it", list_jobs, 1)
        await meter.row("a tenth of the jobs expires", expire, 1, is_bounded=False)
        await meter.row("five lists after that", list_jobs, 20)
        await meter.row("seven pages after that", read_pages, 10)
        await together.wait()  # stopping the workers would count for the other cluster
    return meter.rows


def steps_text(figures: Figures) -> str:
    return ", ".join(f"{step_ms:.0f}" for step_ms in figures.steps_ms)


def report(small: dict[str, Figures], large: dict[str, Figures], kept: int) -> bool:
    """Print the table. Returns whether all figures are within their bounds."""
    sizes = [f"{SMALL_KEPT:,}", f"{kept:,}"]
    print("| | CPU ms, {} | CPU ms, {} | ratio | longest steps in ms, {} | {} | |".format(*sizes, *sizes))
    print("|---" * 7 + "|")
    holds = True
    # The small cluster is the control: on a slow or shared host, its steps exceed STEP_MS_MAX, too.
    step_ms_max = max(STEP_MS_MAX, RATIO_MAX * max(max(figures.steps_ms) for figures in small.values()))
    for title, figures in large.items():
        ratios = [cost / max(base, 0.001) for cost, base in zip(figures.cpu_ms, small[title].cpu_ms, strict=True)]
        has_grown = bounds[0] > RATIO_MAX if (bounds := interval(ratios)) else median(ratios) > SINGLE_RATIO_MAX
        is_over = (figures.is_bounded and has_grown) or max(figures.steps_ms) >= step_ms_max
        holds &= not is_over
        costs = f"{median(small[title].cpu_ms):,.1f} | {median(figures.cpu_ms):,.1f} | "
        costs += median_text(ratios) * figures.is_bounded
        print(f"| {title} | {costs} | {steps_text(small[title])} | {steps_text(figures)} | {'over' * is_over} |")
    return holds


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kept", type=int, default=1_000_000, help="kept jobs (default: a million)")
    parser.add_argument("--workers", type=int, default=500, help="idle workers in both clusters (default 500)")
    given = parser.parse_args()
    with Cluster(MeasuredKind()) as small, Cluster(MeasuredKind(), ready_seconds_max=300) as large:
        rows = asyncio.run(measure_both([(small, SMALL_KEPT), (large, given.kept)], given.workers))
    return report(rows[0], rows[1], given.kept)


if __name__ == "__main__":
    try:
        sys.exit(not main())
    except BenchError as error:
        sys.exit(str(error))
