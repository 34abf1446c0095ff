"""The event loop of a member, for every test of its parts: an error that nobody handled fails the test."""

import asyncio
import gc
from typing import Any, Callable, Coroutine

import pytest
import uvloop

Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(scope="module", autouse=True)
def _old_objects() -> None:
    """What is there before a file of tests stays until the end.

    `gc.collect()` below would look through it each time, for 0.2 s.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def run() -> Run:
    """Runs one coroutine on uvloop, as members do, within 20 s."""

    def run_to_end(scenario: Coroutine[Any, Any, None]) -> None:
        unhandled: list[dict[str, Any]] = []

        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
            async with asyncio.timeout(20):
                await scenario

        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(main())
        gc.collect()  # an exception that nobody asked for is reported when its future goes
        assert not unhandled, unhandled

    return run_to_end
