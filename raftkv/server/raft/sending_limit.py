"""For how long a large message that is still arriving counts as contact with its sender.

Without a limit, a leader whose link has become a trickle would stay for ever. With a fixed one, members whose links are
all thin could never commit a large entry. So the limit is short at first, and grows each time that it is exceeded.
"""

from typing import Final

# These are numbers of election timeouts.
FIRST_LIMIT: Final = 2
LIMIT_MAX: Final = 512
FORGOTTEN_AFTER: Final = 600  # If no message has needed more than the first limit for this long, that applies again.

GROWTH: Final = 16


class SendingLimit:
    __slots__ = ("_exceeded_tick", "_limit", "_needed_tick", "_timeout_ticks")

    def __init__(self, election_timeout_ticks: int) -> None:
        self._timeout_ticks = election_timeout_ticks
        self._limit = FIRST_LIMIT
        self._exceeded_tick = self._needed_tick = -1

    def allows(self, began_tick: int, tick: int) -> bool:
        """Whether a message that has been arriving since `began_tick` still counts."""
        if tick - began_tick <= FIRST_LIMIT * self._timeout_ticks:
            return True
        if tick - self._needed_tick > FORGOTTEN_AFTER * self._timeout_ticks:
            self._limit = FIRST_LIMIT
        self._needed_tick = tick
        if began_tick >= self._exceeded_tick and tick - began_tick > self._limit * self._timeout_ticks:
            self._exceeded_tick, self._limit = tick, min(GROWTH * self._limit, LIMIT_MAX)
        return began_tick >= self._exceeded_tick  # The longer limit is only for later messages.
