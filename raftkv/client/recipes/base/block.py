"""Helpers for the start and the end of a `with` block that holds something.

`begins_block` lets a coroutine that acquires something also begin a block: `async with queue.claim() as item:`.
`free_eventually` frees what an interrupted block holds, although such a block cannot wait for long, and in a cancel
scope cannot wait at all.
"""

from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import Any, Awaitable, Callable, Coroutine, Final, Generator, Generic, ParamSpec, Protocol, TypeVar

from raftkv.client.recipes.base.adapter import is_blocking
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import Valid, is_temporary, release
from raftkv.client.recipes.base.runtime import ASYNCIO
from raftkv.client.sansio.debug_log import warn
from raftkv.errors import ClientClosed, RaftKVError

CANCELLED_WAIT_S: Final = 1.0
"""How long a task that is cancelled again still waits in `free_eventually`, since its client may be closed next."""


class Releasable(Protocol):
    """Something that is held, and is released at the end of its `async with` block."""

    async def __aenter__(self) -> Any: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


P = ParamSpec("P")
H = TypeVar("H", bound=Releasable)


class Block(Coroutine[Any, Any, H], Generic[H]):
    """The result of calling a method with `begins_block`: both a coroutine and an asynchronous context manager.

    It has to be a real coroutine, because programs pass it to asyncio.create_task.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, H]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, H]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> H:
        self._held = await self._coroutine
        await self._held.__aenter__()
        return self._held

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._held.__aexit__(kind, error, trace)


def begins_block(method: Callable[P, Coroutine[Any, Any, H]]) -> Callable[P, Block[H]]:
    """Decorate a method that acquires something, so that both `await method()` and `async with method()` work."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Block[H]:
        return Block(method(*args, **kwargs))

    return call


async def free_eventually(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[object]]
) -> None:
    """Wait for one call of `attempt`. If it fails temporarily, repeat it in the background while `held` is valid.

    Cancelling the caller does not stop the attempts, and no RaftKVError is raised. `what` describes the action for the
    log.
    """

    async def free() -> None:
        try:
            await release(kv, held, what, attempt, waits=False)
        except RaftKVError as error:
            if held.valid_for > 0 and not is_temporary(error) and not isinstance(error, ClientClosed):
                warn("could not %s: %s: %s", what, error.code, error.message)

    if is_blocking(kv):
        return await free()
    import asyncio

    task = ASYNCIO.spawn(free(), "raftkv-release")
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        # A cancel scope of anyio cancels every wait, again and again.
        ends_at = task.get_loop().time() + CANCELLED_WAIT_S
        while not task.done() and (left_s := ends_at - task.get_loop().time()) > 0:
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task], timeout=left_s)
        raise
    return None
