"""Intercepts requests, makes the cluster unreachable or full, and waits for a job's state."""

import asyncio

from raftkv.errors import OutcomeUnknown, Unreachable
from raftkv.wire.alarms import NOSPACE
from raftkv.wire.commands import ALARM


def intercept(kv, function):
    """`function(command, send)` answers the requests of this client."""
    real = kv._kv_engine.bind()
    kv._submit = lambda command, kind, timeout: function(command, lambda: real(command, kind, timeout))


def outage(cluster, kv, seconds, *, from_request=0, is_applied=False):
    """No request is answered for so long. With `is_applied`, the first one of them is carried out."""
    seen, ends = [], []

    async def answer(command, send):
        seen.append(command)
        if len(seen) == from_request + 1:
            ends.append(cluster.now_s + seconds)
            if is_applied:
                await send()
        if ends and cluster.now_s < ends[0]:
            await asyncio.sleep(0)
            cluster.advance(5)
            raise OutcomeUnknown if len(seen) == from_request + 1 else Unreachable
        return await send()

    intercept(kv, answer)


async def set_full(kv, is_full):
    await kv._write([ALARM, 0, 1, NOSPACE, is_full], None)


async def until_state(jobs, job_id, state):
    for _ in range(5_000):
        if (await jobs.show(job_id)).state == state:
            return
        jobs.kv._engine_factory.cluster.advance(0.05)
    raise AssertionError(f"it is not {state}")
