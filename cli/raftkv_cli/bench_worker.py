"""One worker process of `raftkv bench`: keeps requests in flight and records their latencies.

A lane is a task that sends one request after another. All lanes share one multiplexed client.

The parent (commands/bench.py) and the worker exchange lines. The parent sends the plan as JSON, then `go`, and `stop`
to stop the run early. The worker sends JSON: `{"ready": true}`, then `{"done": n, "errors": n}` every second, and
finally `{"latencies_us": [[us, n], ...], "errors": {code: n}, "seconds": s}`. It can send `{"failed": [code, message]}`
at any time.
"""

import asyncio
import json
import os
import sys
import time
from collections import Counter
from typing import Any, NamedTuple

import raftkv
from raftkv.errors import RaftKVError
from raftkv_cli import parent_death

KEY_PREFIX = "bench/"
ERROR_PAUSE_SECONDS = 0.02
"""Pause of a lane after an error, so that a member that refuses requests is not flooded."""
PREPARE_IN_FLIGHT = 256
STRIDE = 7_919
"""A prime step width: lanes visit all keys in a scattered order without the cost of random numbers."""
LATENCY_BITS = 7


class Plan(NamedTuple):
    """The load of one process."""

    verb: str
    """put or get."""
    client: dict[str, Any]
    """The arguments of the client."""
    in_flight: int
    seconds: float
    value_bytes: int
    keys: int
    """Number of keys of all workers. Worker w of W writes every W-th key before a read run."""
    worker: int
    workers: int


class Results:
    """Latencies and errors of all lanes of this process."""

    def __init__(self, end_at: float) -> None:
        self.end_at = end_at
        self.latencies_us: Counter[int] = Counter()
        self.errors: Counter[str] = Counter()

    def stop(self) -> None:
        """Stops the run early. Called when stdin becomes readable: the parent has sent `stop`, or has exited."""
        self.end_at = 0.0
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())


def key_of(number: int) -> str:
    """Returns the key with this number, padded so that all keys have the same length."""
    return f"{KEY_PREFIX}{number:010d}"


def rounded_up(latency_us: int) -> int:
    """Rounds a latency up, keeping only its leading bits, as G. Tene's HdrHistogram does.

    The relative error is at most 1/64, and few distinct values remain to be counted.
    """
    return latency_us | ((1 << max(0, latency_us.bit_length() - LATENCY_BITS)) - 1)


def main() -> None:
    parent_death.end_with_parent()
    plan = Plan(**json.loads(sys.stdin.readline()))
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(work(plan))
    except RaftKVError as error:
        send_message({"failed": [error.code, error.message]})


def loop_factory() -> Any:
    """Returns uvloop's loop if it is installed, so that this process limits the measurement less."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop
    return uvloop.new_event_loop


async def work(plan: Plan) -> None:
    loop, tls = asyncio.get_running_loop(), plan.client.pop("tls")
    async with raftkv.connect(**plan.client, tls=None if tls is None else raftkv.Tls(*tls)) as client:
        value = os.urandom(plan.value_bytes)
        await prepare(client, plan, value)
        send_message({"ready": True})
        await loop.run_in_executor(None, sys.stdin.readline)
        began = time.perf_counter()
        results = Results(began + plan.seconds)
        loop.add_reader(sys.stdin.fileno(), results.stop)
        lanes = asyncio.gather(*(run_lane(client, plan, lane, value, results) for lane in range(plan.in_flight)))
        while (await asyncio.wait([lanes], timeout=1))[1]:
            send_message({"done": results.latencies_us.total(), "errors": results.errors.total()})
        await lanes
        seconds = time.perf_counter() - began
    send_message({"latencies_us": [*results.latencies_us.items()], "errors": results.errors, "seconds": seconds})


async def prepare(client: raftkv.AsyncClient, plan: Plan, value: bytes) -> None:
    """Writes the keys that a read run needs. A write run sends one request, so that connecting is not measured."""
    if plan.verb == "put":
        await client.put(key_of(plan.worker % plan.keys), value)
        return
    numbers = iter(range(plan.worker, plan.keys, plan.workers))

    async def fill() -> None:
        for number in numbers:
            await client.put(key_of(number), value)

    await asyncio.gather(*(fill() for _ in range(min(PREPARE_IN_FLIGHT, plan.keys))))


async def run_lane(client: raftkv.AsyncClient, plan: Plan, lane: int, value: bytes, results: Results) -> None:
    latencies_us, clock_ns = results.latencies_us, time.perf_counter_ns
    reading, keys = plan.verb == "get", plan.keys
    number = (lane * plan.workers + plan.worker) % keys
    while time.perf_counter() < results.end_at:
        number = (number + STRIDE) % keys
        key = key_of(number)
        began_ns = clock_ns()
        try:
            if reading:
                await client.get(key)
            else:
                await client.put(key, value)
        except RaftKVError as error:
            results.errors[error.code] += 1
            await asyncio.sleep(ERROR_PAUSE_SECONDS)
        else:
            latencies_us[rounded_up((clock_ns() - began_ns) // 1000)] += 1


def send_message(message: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
