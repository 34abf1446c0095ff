"""The two ends of a block that holds something.

A coroutine that acquires something can also begin its block: `async with queue.claim() as item:`. A block that is
interrupted frees what it holds, although it can wait neither for long nor, in a cancel scope, at all.
"""

from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import Any, Awaitable, Callable, Coroutine, Final, Generator, Generic, ParamSpec, Protocol, TypeVar

from raftkv.client.recipes.base.adapter import ClientOperations, is_blocking, start
from raftkv.client.recipes.base.outages import Valid, is_temporary, release
from raftkv.client.recipes.base.reports import warn
from raftkv.errors import ClientClosed, RaftKVError

CANCELLED_WAIT_S: Final = 1.0
"""How long a task that is cancelled again still waits for `free_eventually`: its client may be closed next."""


class Holding(Protocol):
    """What ends with its block."""

    async def __aenter__(self) -> Any: ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...


P = ParamSpec("P")
H = TypeVar("H", bound=Holding)


class Block(Coroutine[Any, Any, H], Generic[H]):
    """The call of a method with `begins_block`.

    It stays a coroutine, because programs pass it to asyncio.create_task.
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
    """`await method()` returns what is held, and `async with method()` holds it until the end of the block."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Block[H]:
        return Block(method(*args, **kwargs))

    return call


async def free_eventually(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[object]]
) -> None:
    """Wait for one `attempt`, and repeat it in the background for as long as `held` is valid. Raises no RaftKVError.

    A cancellation does not stop it. `what` it does, for the log.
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

    task = start(kv, free(), "raftkv-release")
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
