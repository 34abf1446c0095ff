"""Helpers for the loops of a machine, which keep running through errors and stop together."""

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import Any, AsyncIterator, Awaitable, Callable, Coroutine

from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S, raise_if_replaced
from raftkv.client.recipes.base.waiting import OutageLog
from raftkv.client.sansio.txn import Put
from raftkv.errors import ClientClosed, NoSpace, RaftKVError
from raftkv.jobs.storage.keys import FleetKeys


async def keep_trying(
    kv: ClientOperations,
    what: str,
    attempt: Callable[[], Awaitable[None]],
    unless: type[RaftKVError] = ClientClosed,
) -> None:
    """Repeat `attempt` until it returns. Raises only ClientClosed, `unless`, and a final ClusterMismatch.

    Refusals are retried too: an operator can grant a missing permission, and the machine's jobs must continue
    meanwhile.
    """
    log = OutageLog(f"still trying to {what}")
    while True:
        try:
            return await attempt()
        except (ClientClosed, unless):
            raise
        except RaftKVError as error:
            await raise_if_replaced(kv, error)
            log.on_failure(error)
            await runtime_of(kv).sleep(PAUSE_S)


@asynccontextmanager
async def noting_full(kv: ClientOperations, keys: FleetKeys, presence: int) -> AsyncIterator[None]:
    """If the block raises NoSpace, record that in the queue. Otherwise `explain` would blame the jobs or the pool."""
    try:
        yield
    except NoSpace as refusal:
        with suppress(RaftKVError):
            if await kv.get_kv(keys.full) is None:
                note = kv.txn().then(Put(keys.full, refusal.message, lease=presence))
                await reserve.commit(kv, note, ends_work=True)
        raise


async def side_by_side(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines until the first one finishes, then cancel the others and wait for them.

    Raises the error of the coroutine that finished first.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for task in ended:
        task.result()


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until the event is set, but at most for `seconds` (None means no limit)."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
