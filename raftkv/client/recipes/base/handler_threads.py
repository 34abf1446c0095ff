"""Finds the threads that an asyncio handler has started and that still run after it stopped waiting for them.

A cancellation aborts the wait for `asyncio.to_thread`, but not the thread, and asyncio keeps no link to the thread. The
thread runs in a copy of the handler's context, which can be found in the executor's frame on the thread's stack.
"""

from contextvars import Context, ContextVar
from typing import TYPE_CHECKING, Any, Collection

from raftkv.client.recipes.base.owners import running_work_items

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

handler_mark: ContextVar[object] = ContextVar("handler_mark")
"""A unique object for each call of a handler. The threads that the call starts inherit it with the context."""


def running_threads(mark: object) -> "list[Future[object]]":
    """The futures of the calls of `asyncio.to_thread` that were made with this mark and still run."""
    futures = []
    for item in running_work_items():
        call = getattr(item, "fn", None) or getattr(item, "task", [None])[0]  # `task` since Python 3.14
        context = getattr(getattr(call, "func", None), "__self__", None)
        if isinstance(context, Context) and context.get(handler_mark) is mark:
            futures.append(item.future)
    return futures


async def wait_for_threads(futures: "list[Future[object]]") -> None:
    """Wait for the futures from `running_threads`, even if the caller is cancelled meanwhile."""
    import asyncio

    if futures:
        await wait_to_end([asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True)])


async def wait_to_end(tasks: "Collection[asyncio.Future[Any]]") -> None:
    """Wait until all tasks are done. A cancellation of the caller is raised only then, as in a task group."""
    import asyncio

    cancelled = None
    while not all(task.done() for task in tasks):
        try:
            await asyncio.wait(tasks)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
