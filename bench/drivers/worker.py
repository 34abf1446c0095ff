"""One load-generating process: connects, prints `ready`, waits for a line on stdin, runs, prints one JSON line.

Started by bench/generator.py as `python worker.py SPEC`, where SPEC is the JSON of a Spec.
"""

import asyncio
import gc
import json
import random
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))


from drivers.failover import open_writers, write_until
from drivers.load import Operation, closed_loop, fixed_count
from drivers.target import Target, connect


@dataclass(kw_only=True)
class Spec:
    """What to do. `shape` is closed, count or failover."""

    driver: str
    endpoints: list[str]
    shape: str
    op: str = "put"
    in_flight: int = 1
    seconds: float = 2.0
    warmup_seconds: float = 0.2
    count: int = 0  # count
    keys: int = 100_000  # operations are spread over so many keys
    key_bytes: int = 16
    value_bytes: int = 128
    seed: int = 0
    attempt_seconds: float = 0.5  # failover


def key_of(number: int, key_bytes: int) -> bytes:
    """The key of that number, padded to `key_bytes`."""
    return (b"bench/%d" % number).ljust(key_bytes, b".")


def operation_of(spec: Spec, target: Target) -> Operation:
    """The operation that the spec describes, over its keys in a random order."""
    draw = random.Random(spec.seed)
    value = draw.randbytes(spec.value_bytes)
    keys, key_bytes, put, get = spec.keys, spec.key_bytes, target.put, target.get
    if spec.shape == "count":
        return lambda number: put(key_of(number, key_bytes), value)
    names = [key_of(number, key_bytes) for number in range(keys)]
    draw.shuffle(names)
    if spec.op == "put":
        return lambda number: put(names[number % keys], value)
    return lambda number: get(names[number % keys])


async def wait_for_go() -> None:
    print("ready", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)


async def run_load(spec: Spec) -> dict[str, Any]:
    target = await connect(spec.driver, spec.endpoints)
    operation = operation_of(spec, target)
    if spec.shape != "count":
        await operation(0)
    await wait_for_go()
    gc.collect()
    gc.freeze()  # a full collection over prepared keys is no part of what is measured
    if spec.shape == "count":
        outcome = await fixed_count(operation, spec.in_flight, spec.count)
    else:
        outcome = await closed_loop(operation, spec.in_flight, spec.seconds, spec.warmup_seconds)
    await target.close()
    return {
        "operations": spec.count or outcome.acknowledged,
        "seconds": outcome.seconds,
        "errors": outcome.errors,
        "error_example": outcome.error_example,
    }


async def run_failover(spec: Spec) -> dict[str, Any]:
    writers = await open_writers(spec.driver, spec.endpoints)
    done = asyncio.Event()
    writing = asyncio.create_task(
        write_until(
            done,
            writers,
            spec.in_flight,
            spec.attempt_seconds,
            lambda number: key_of(number % spec.keys, spec.key_bytes),
            bytes(spec.value_bytes),
        )
    )
    await wait_for_go()
    done.set()
    acknowledged = await writing
    for writer in writers:
        await writer.close()
    return {"acknowledged": acknowledged}


def main() -> None:
    spec = Spec(**json.loads(sys.argv[1]))
    result = uvloop.run(run_failover(spec) if spec.shape == "failover" else run_load(spec))
    # With PYTHONUNBUFFERED, `print` would drop the rest of a long line after a short write.
    with open(sys.stdout.fileno(), "w", closefd=False) as output:
        print(json.dumps(result), file=output)


if __name__ == "__main__":
    main()
