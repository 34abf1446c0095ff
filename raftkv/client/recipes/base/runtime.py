"""What differs between threads and asyncio for a recipe: waiting, events, background work, and who the caller is.

`adapter.runtime_of` chooses the runtime for a client. Only AsyncioRuntime imports asyncio, and only when it is used.
"""

from contextvars import Context
from typing import TYPE_CHECKING, Any, Awaitable, Coroutine, Final, Protocol, TypeVar, cast

from raftkv.client.process import clock, fork
from raftkv.client.recipes.base.owners import blocking_caller, current_task
from raftkv.client.sansio import tracing
from raftkv.client.threads.dispatcher import run

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")


class Runtime(Protocol):
    async def sleep(self, seconds: float) -> None:
        """Block the calling thread or task."""

    async def let_tasks_run(self, iterations: int = 1) -> None:
        """Yield to other tasks for some iterations of the event loop. Threads need no such help."""

    async def result(self, returned: Awaitable[T]) -> T:
        """The result of a call to an object of the client, such as a lease. A blocking object has returned it."""

    def event(self) -> "asyncio.Event":
        """A new event. For threads, its `wait` blocks."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None] | None":
        """Run a coroutine in the background, and return its task. For a thread, which gets the name, return None."""

    def caller(self) -> object:
        """The identity of the calling code as an owner (owners.py)."""

    def loop(self) -> "asyncio.AbstractEventLoop | None":
        """The event loop in which the recipe runs; None for threads."""


def _background_context() -> Context | None:
    return None if tracing.tracer is None else tracing.tracer.background_context()


class ThreadRuntime:
    """For the blocking client. Its coroutines never suspend."""

    async def sleep(self, seconds: float) -> None:
        clock.sleep(seconds)

    async def let_tasks_run(self, iterations: int = 1) -> None:
        pass

    async def result(self, returned: Awaitable[T]) -> T:
        return cast(T, returned)

    def event(self) -> "asyncio.Event":
        from raftkv.client.threads.lease_keepalive import Event

        return cast("asyncio.Event", Event())

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        context = _background_context()
        fork.new_thread(name, lambda: run(coroutine) if context is None else context.run(run, coroutine)).start()

    def caller(self) -> object:
        return blocking_caller()

    def loop(self) -> None:
        return None


class AsyncioRuntime:
    """For the asyncio client."""

    def __init__(self) -> None:
        # These spawned tasks still run. An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    async def sleep(self, seconds: float) -> None:
        await clock.sleep_async(seconds)

    async def let_tasks_run(self, iterations: int = 1) -> None:
        import asyncio

        for _ in range(iterations):
            await asyncio.sleep(0)

    async def result(self, returned: Awaitable[T]) -> T:
        return await returned

    def event(self) -> "asyncio.Event":
        from raftkv.client.aio.lease_keepalive import Event

        return Event()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        task = self.loop().create_task(coroutine, context=_background_context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def caller(self) -> object:
        return current_task()

    def loop(self) -> "asyncio.AbstractEventLoop":
        import asyncio

        return asyncio.get_running_loop()


THREADS: Final = ThreadRuntime()
ASYNCIO: Final = AsyncioRuntime()
