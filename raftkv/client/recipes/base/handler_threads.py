"""Finds the threads in which a handler of asyncio still runs after it was cancelled, or has given up a wait.

A cancellation ends the wait for `asyncio.to_thread`, but not the thread, and asyncio keeps no link to it. The thread
runs in a copy of the handler's context, which the pool's frame on its stack shows.
"""

import sys
from contextvars import Context, ContextVar
from types import FrameType
from typing import TYPE_CHECKING, Any, Collection, Iterator

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

handler_mark: ContextVar[object] = ContextVar("handler_mark")
"""Tells one call of a handler from all others."""


def running_threads(mark: object) -> "list[Future[object]]":
    """The futures of the calls of `asyncio.to_thread` that were made with this mark and still run."""
    futures = []
    for innermost in sys._current_frames().values():
        for frame in _stack(innermost):
            if frame.f_code.co_qualname == "_WorkItem.run":
                item = frame.f_locals.get("self")
                call = getattr(item, "fn", None) or getattr(item, "task", [None])[0]  # `task` since Python 3.14
                context = getattr(getattr(call, "func", None), "__self__", None)
                if item is not None and isinstance(context, Context) and context.get(handler_mark) is mark:
                    futures.append(item.future)
    return futures


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


async def wait_for_threads(futures: "list[Future[object]]") -> None:
    """Wait for the end of those of `running_threads`, also if the caller is cancelled meanwhile."""
    import asyncio

    if futures:
        await wait_to_end([asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True)])


async def wait_to_end(tasks: "Collection[asyncio.Future[Any]]") -> None:
    """Wait for the end of tasks, and only then pass a cancellation on, as a task group does."""
    import asyncio

    cancelled = None
    while not all(task.done() for task in tasks):
        try:
            await asyncio.wait(tasks)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
