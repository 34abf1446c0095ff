"""Keeps the results of searches between the requests of a page, which reloads its data up to once a second."""

import asyncio
from typing import Final, Generic, Hashable, TypeVar

KEPT_S: Final = 120.0

T = TypeVar("T")


class Kept(Generic[T]):
    """Values by name. Each is dropped KEPT_S seconds after it was put, or when it is the oldest of too many."""

    def __init__(self, values_max: int) -> None:
        self._values_max = values_max
        self._values: dict[Hashable, tuple[T, asyncio.TimerHandle]] = {}

    def get(self, name: Hashable) -> T | None:
        """The value with this name, if it is still kept."""
        return self._values[name][0] if name in self._values else None

    def put(self, name: Hashable, value: T) -> None:
        """Keep a value in place of the one with the same name."""
        if name in self._values:
            self._drop(name)
        elif len(self._values) == self._values_max:
            self._drop(next(iter(self._values)))
        self._values[name] = value, asyncio.get_running_loop().call_later(KEPT_S, self._drop, name)

    def _drop(self, name: Hashable) -> None:
        _, timer = self._values.pop(name)
        timer.cancel()
