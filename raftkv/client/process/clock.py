"""The clock that verbs, kept leases and recipes use. `raftkv.testing` replaces `source` with its virtual time.

Engines use the machine's clock directly, because sockets and timers cannot follow a virtual one.
"""

import time as machine
from typing import Final


class Clock:
    """The clocks of this machine. The functions below say what each method returns."""

    def monotonic(self) -> float:
        return machine.monotonic()

    def time(self) -> float:
        return machine.time()

    # A lease also runs out while the machine is suspended. time.monotonic leaves that time out on Linux and macOS.
    if hasattr(machine, "clock_gettime"):
        # On macOS, CLOCK_MONOTONIC includes the time of a suspension.
        _LEASE_CLOCK = getattr(machine, "CLOCK_BOOTTIME", machine.CLOCK_MONOTONIC)

        def lease_clock(self) -> float:
            return machine.clock_gettime(self._LEASE_CLOCK)
    else:
        lease_clock = monotonic

    def sleep(self, seconds: float) -> None:
        machine.sleep(seconds)

    async def sleep_async(self, seconds: float) -> None:
        import asyncio

        await asyncio.sleep(seconds)


MACHINE: Final = Clock()
source = MACHINE
"""The clock in use. The functions below look it up at each call, so they can be imported by name."""


def monotonic() -> float:
    """Seconds since some moment in the past, for deadlines."""
    return source.monotonic()


def time() -> float:
    """Seconds since 1970, for times that are stored."""
    return source.time()


def lease_clock() -> float:
    """Seconds since some moment in the past, including those for which the machine was suspended."""
    return source.lease_clock()


def sleep(seconds: float) -> None:
    """Block this thread."""
    source.sleep(seconds)


async def sleep_async(seconds: float) -> None:
    """Suspend this task."""
    await source.sleep_async(seconds)
