"""One client process of jobs.py: `job_queues.py PRODUCT ADDRESS STEP COUNT`. It prints what it has measured as JSON.

It imports only its own product, so pgqueuer can have an environment of its own. Both run on uvloop.
"""

import asyncio
import json
import sys
import time
from contextlib import asynccontextmanager
from typing import Any, AsyncIterator, Awaitable, Callable, NamedTuple

import uvloop

PAYLOAD = "train --config a.yaml"
AT_A_TIME = 16
WARM_UP = 10


class Queue(NamedTuple):
    """What is measured of a product."""

    reset: Callable[[], Awaitable[object]]
    submit_many: Callable[[int], Awaitable[object]]
    work: Callable[[], Awaitable[object]]
    is_done: Callable[[], Awaitable[bool]]
    """Whether the end of each job is stored."""


@asynccontextmanager
async def raftkv_queue(address: str, on_start: Callable[[], None]) -> AsyncIterator[Queue]:
    import raftkv

    async with raftkv.connect(address, timeout=60) as kv, kv.jobs("bench") as jobs:

        async def handler(claim: Any) -> None:
            on_start()

        async def is_done() -> bool:
            reads = [raftkv.Range(prefix=f"bench/{table}/", limit=1, keys_only=True, counted=False) for table in "qr"]
            answers: Any = (await kv.txn().then(*reads).commit()).responses
            return not any(answer.kvs for answer in answers)

        yield Queue(
            lambda: kv.delete_prefix("bench/"),
            lambda count: jobs.submit_all([PAYLOAD] * count),
            lambda: jobs.work(handler, concurrency=AT_A_TIME, signals=False),
            is_done,
        )


@asynccontextmanager
async def pgqueuer_queue(address: str, on_start: Callable[[], None]) -> AsyncIterator[Queue]:
    import asyncpg
    from pgqueuer import AsyncpgDriver, PgQueuer, Queries

    connection, for_worker = await asyncpg.connect(address), await asyncpg.connect(address)
    queries, worker = Queries(AsyncpgDriver(connection)), PgQueuer.from_asyncpg_connection(for_worker)

    @worker.entrypoint("job")
    async def handler(job: Any) -> None:
        on_start()

    async def reset() -> None:
        await connection.execute("drop schema public cascade; create schema public")
        await queries.install()

    async def is_done() -> bool:
        return not await connection.fetchval("select exists (select from pgqueuer)")

    yield Queue(
        reset,
        lambda count: queries.enqueue(["job"] * count, [PAYLOAD.encode()] * count, [0] * count),
        # Half of the tasks is the largest batch that it allows.
        lambda: worker.qm.run(batch_size=AT_A_TIME // 2, max_concurrent_tasks=AT_A_TIME),
        is_done,
    )
    await connection.close()
    await for_worker.close()


async def in_one_call(queue: Queue, count: int) -> float:
    """Jobs per second. It leaves `count` and WARM_UP jobs for the workers."""
    await queue.reset()
    await queue.submit_many(WARM_UP)
    began = time.monotonic()
    await queue.submit_many(count)
    return count / (time.monotonic() - began)


async def work(queue: Queue, starts: "asyncio.Queue[float]") -> dict[str, float]:
    """Work from a line on standard input on, until the end of all jobs is stored."""
    await queue.is_done()  # it connects
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    began = time.monotonic()
    async with working(queue):
        while True:
            before = starts.qsize()
            await asyncio.sleep(0.02)
            if starts.qsize() == before and await queue.is_done():  # asking all the time would slow the product down
                return {"began": began, "ended": time.monotonic(), "jobs": starts.qsize()}


@asynccontextmanager
async def working(queue: Queue) -> AsyncIterator[None]:
    async def run() -> None:
        await queue.work()

    async with asyncio.TaskGroup() as group:  # an error of the worker ends the measurement
        task = group.create_task(run())
        yield
        task.cancel()


async def main(product: str, address: str, step: str, count: str) -> None:
    starts: asyncio.Queue[float] = asyncio.Queue()
    connect = {"raftkv": raftkv_queue, "pgqueuer": pgqueuer_queue}[product]
    async with connect(address, lambda: starts.put_nowait(time.monotonic())) as queue:
        steps: dict[str, Callable[[], Awaitable[object]]] = {
            "in_one_call": lambda: in_one_call(queue, int(count)),
            "work": lambda: work(queue, starts),
        }
        print(json.dumps(await steps[step]()), flush=True)


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
