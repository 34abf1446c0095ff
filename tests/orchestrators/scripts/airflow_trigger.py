"""A trigger waits for the pool in the first argument, and its event loop ends, as that of a triggerer does at SIGTERM.

The loop cancels all tasks in no defined order, so the trigger may be the first or the last one to notice. Prints the
waiting requests after each of the two cases.
"""

import asyncio
import sys

import raftkv
from raftkv.integrations.airflow import GrantTrigger


async def main(name, pool, is_last):
    trigger = GrantTrigger(name, {"demand": {"gpu": 4}, "request_id": "waiter"}, lease_id=7_000_007, ttl=300)
    task = asyncio.ensure_future(anext(trigger.run()))
    while not pool.info().waiting:
        await asyncio.sleep(0.05)
    await asyncio.sleep(1)  # the request of the earlier trigger is in the queue before this one has asked
    others = asyncio.all_tasks() - {asyncio.current_task(), task}
    if is_last:
        for other in others:
            other.cancel()
        await asyncio.wait(others)
    task.cancel()
    await asyncio.wait([task])


with raftkv.Client() as kv:
    pool = kv.pool(sys.argv[1])
    for is_last in (False, True):
        asyncio.run(main(sys.argv[1], pool, is_last))
        print("waiting:", [row.id for row in pool.queue() if row.state == "waiting"])
