"""Large commands are applied in steps: generators that yield where the event loop may do other work.

Nothing else changes the store between two steps of an entry, and nobody reads it (Store.is_applying). So the result is
the same as without steps, and a command stays atomic.
"""

from typing import Final, Generator, TypeAlias, TypeVar

T = TypeVar("T")

Steps: TypeAlias = Generator[None, None, T]

# The number of keys that one step reads, deletes or reports. That takes a few milliseconds, even if the keys are spread
# over a large store.
KEYS_PER_STEP: Final = 256
TXNS_PER_STEP: Final = 64

# Commands and operations that are short by themselves add up their work (`Mvcc.has_worked_a_step`). Its unit is the
# time to scan one key.
WORK_PER_STEP = 4096
OPERATION_WORK: Final = 2
RANGE_WORK: Final = 24  # A range costs this much beside its keys. It may read a MiB of values to find them.
BYTES_PER_WORK: Final = 1024  # `Mvcc` counts bytes where it reads them, so refused commands count, too.
CHECKED_READ_WORK: Final = 16  # The cost of each of `Keyspace.checked_reads`, so that a step has KEYS_PER_STEP of them.
# The number of pool requests that one step examines, grants or drops. Each takes up to a few tenths of a millisecond.
POOL_REQUESTS_PER_STEP = 32


class Pace:
    """Counts the pool requests that an entry has worked on, over all its commands, and says when a step is over."""

    __slots__ = ("done",)

    def __init__(self) -> None:
        self.done = 0

    def ends_step(self) -> bool:
        """Count one request. If the result is True, the caller yields."""
        self.done += 1
        return self.done % POOL_REQUESTS_PER_STEP == 0


def at_once(steps: Steps[T]) -> T:
    """Run all steps without a pause, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
