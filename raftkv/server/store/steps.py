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
