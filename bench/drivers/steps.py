"""The driver's side of remote.py: each line on stdin names a method and its arguments, and is answered on stdout."""

import asyncio
import json
import sys
from collections.abc import Callable

import uvloop

import raftkv


def connect(endpoints: str) -> raftkv.AsyncClient:
    """A client with default settings. On etcd it has no session, which would turn each put into a transaction."""
    return raftkv.connect(endpoints, session=not is_etcd(endpoints))


def is_etcd(endpoints: str) -> bool:
    return endpoints.startswith("etcd://")


def process_number() -> int:
    """The place of this process among those of its Remote, from 0."""
    return int(sys.argv[2])


def serve(new_driver: Callable[[str], object]) -> None:
    """Run the steps of a driver, which is made from the endpoints. Its tasks keep running between the steps."""

    async def run() -> None:
        driver = new_driver(sys.argv[1])
        while line := await asyncio.to_thread(sys.stdin.readline):
            step, *arguments = json.loads(line)
            print(json.dumps(await getattr(driver, step)(*arguments)), flush=True)

    uvloop.run(run())
