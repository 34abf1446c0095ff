"""Calls a merge, and the file operations around it, for the blocking and the asyncio client.

With asyncio, blocking code runs in a thread, or the lease would not be renewed meanwhile. A cancellation cannot stop
that thread. The caller gets its CancelledError at once, so that it can tell the merge to stop. But the lock's release
and the next merge of the same hold wait for the thread, because it would otherwise run beside that merge.
"""

import inspect
from contextvars import copy_context
from functools import partial
from typing import Awaitable, Callable, Final, Sequence, TypeVar

from raftkv.client.recipes.base.adapter import is_blocking
from raftkv.client.recipes.base.holding import OwnerPlace
from raftkv.client.recipes.base.reports import is_success
from raftkv.client.sansio.debug_log import warn

_POLL_S: Final = 1.0
"""How soon the wait for a cancelled merge logs a warning, and how soon it notices that the lock is lost."""

T = TypeVar("T")


async def call_blocking(place: OwnerPlace, function: Callable[[], T]) -> T:
    """Call a function that may block. It has to be harmless if it runs on after a cancellation."""
    if is_blocking(place.lease.kv):
        return function()
    import asyncio

    return await asyncio.to_thread(function)


async def run_merge(place: OwnerPlace, merge: Callable[..., object], arguments: Sequence[object]) -> None:
    """Call `merge`, and raise unless it has run to its end."""
    call = partial(merge, *arguments)
    try:
        if is_blocking(place.lease.kv):
            result = call()
        else:
            result = call() if inspect.iscoroutinefunction(merge) else await _in_thread(place, call)
            if inspect.isawaitable(result):
                result = await _uncancelled(result)
    except SystemExit as error:
        if is_success(error):  # An enclosing claim would count as done.
            raise RuntimeError("the merge has called sys.exit, so nothing was published: let it return") from error
        raise
    if result is not None:  # It may be False, an exit code, or a process or coroutine that has not finished.
        raise TypeError(f"the merge must return None or raise, but it returned {result!r:.80}: nothing was published")


async def wait_for_cancelled_merges(place: OwnerPlace) -> None:
    """Wait until the threads of this hold's cancelled merges have returned, or the hold is lost."""
    if not place.cancelled_merges:
        return
    import asyncio

    has_warned = False
    # `lost` makes the client watch the lock's key, so an operator can end the wait for a hung merge with a break.
    while place.cancelled_merges and not place.watch.lost.is_set():
        _, running = await asyncio.wait(place.cancelled_merges, timeout=_POLL_S)
        if running and not has_warned:
            has_warned = True
            warn("%s stays held until the thread of a cancelled merge returns", place.lease.what)


async def release_after_cancelled_merges(place: OwnerPlace, release: Callable[[], Awaitable[None]]) -> None:
    """Wait for those threads, and then call `release`. A further cancellation takes effect only after that."""
    import asyncio

    place.lease.check_owner()
    cancelled: asyncio.CancelledError | None = None
    while True:
        try:
            await wait_for_cancelled_merges(place)
            break
        except asyncio.CancelledError as error:
            cancelled = error
    try:
        await release()
    finally:
        if cancelled is not None:
            raise cancelled


async def _in_thread(place: OwnerPlace, merge: Callable[[], object]) -> object:
    import asyncio

    def forget(ended: "asyncio.Future[object]") -> None:
        place.cancelled_merges -= {ended}
        ended.exception()  # Nothing is published anyway, so asyncio need not log that nobody has seen an error.

    merging = asyncio.get_running_loop().run_in_executor(None, copy_context().run, merge)
    try:
        await asyncio.wait([merging])  # Unlike `await merging`, this does not cancel the future.
    except asyncio.CancelledError:
        place.cancelled_merges |= {merging}
        merging.add_done_callback(forget)
        raise
    return merging.result()


async def _uncancelled(merging: Awaitable[object]) -> object:
    """A merge that swallows its cancellation has not finished."""
    import asyncio

    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    result = await merging
    if task.cancelling() > before:
        raise asyncio.CancelledError
    return result
