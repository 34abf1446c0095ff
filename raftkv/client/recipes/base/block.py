"""Lets a coroutine that acquires something also begin its block: `async with queue.claim() as item:`."""

from functools import wraps
from types import TracebackType
from typing import Any, Callable, Coroutine, Generator, Generic, ParamSpec, Protocol, TypeVar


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
