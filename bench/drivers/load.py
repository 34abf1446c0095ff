"""Shapes of load on one target: a closed loop, and a fixed count."""

import asyncio
import time
from dataclasses import dataclass
from typing import Awaitable, Callable

Operation = Callable[[int], Awaitable[None]]
"""Sends the operation of that number and returns when it is acknowledged."""

_clock = time.perf_counter


@dataclass(slots=True)
class Outcome:
    """What one process saw."""

    seconds: float = 0.0
    acknowledged: int = 0
    errors: int = 0
    error_example: str = ""


async def closed_loop(operation: Operation, in_flight: int, seconds: float, warmup_seconds: float) -> Outcome:
    """Keep `in_flight` operations going for `seconds`; what completes during the warm-up is not counted."""
    outcome = Outcome()
    start = _clock() + warmup_seconds
    end = start + seconds
    next_number = iter(range(1 << 62)).__next__

    async def keep_one_going() -> None:
        while _clock() < end:
            try:
                await operation(next_number())
            except Exception as error:  # any library's error: not acknowledged
                _note(outcome, error)
                await asyncio.sleep(0)
                continue
            if start <= _clock() < end:
                outcome.acknowledged += 1

    await asyncio.gather(*(keep_one_going() for _ in range(in_flight)))
    outcome.seconds = seconds
    return outcome


async def fixed_count(operation: Operation, in_flight: int, count: int) -> Outcome:
    """Do the operations 0 ... count - 1 once each, each until it is acknowledged (loading of data)."""
    outcome = Outcome()
    numbers = iter(range(count))
    started = _clock()

    async def work() -> None:
        for number in numbers:
            while True:
                try:
                    await operation(number)
                    break
                except Exception as error:
                    _note(outcome, error)
                    if outcome.errors > 1000:
                        raise
                    await asyncio.sleep(0.05)

    await asyncio.gather(*(work() for _ in range(in_flight)))
    outcome.seconds = _clock() - started
    return outcome


def _note(outcome: Outcome, error: Exception) -> None:
    outcome.errors += 1
    if not outcome.error_example:
        outcome.error_example = f"{type(error).__name__}: {error}"
