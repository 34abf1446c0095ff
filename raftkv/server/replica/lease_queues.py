"""The queues in which leases wait for the lessor: for their next check, and for their expiry or checkpoint.

There may be a million key leases (wire/key_leases.py), while somebody waits for the lease of one lock or claim. So the
two kinds queue separately, and are served alternately.
"""

from itertools import islice, zip_longest
from typing import Callable, Final, Iterator

from raftkv.common.units import Milliseconds
from raftkv.wire.key_leases import has_key_lease_tag

SLOT_MS: Final = 100


class DueLeases:
    """A set of lease ids. Iteration alternates between the two kinds, and yields the oldest of each kind first."""

    def __init__(self) -> None:
        self._plain: dict[int, None] = {}
        self._of_keys: dict[int, None] = {}

    def __len__(self) -> int:
        return len(self._plain) + len(self._of_keys)

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._plain or lease_id in self._of_keys

    def __iter__(self) -> Iterator[int]:
        for pair in zip_longest(self._plain, self._of_keys):
            for lease_id in pair:
                if lease_id is not None:
                    yield lease_id

    def add(self, lease_id: int) -> None:
        (self._of_keys if has_key_lease_tag(lease_id) else self._plain)[lease_id] = None

    def discard(self, lease_id: int) -> None:
        self._plain.pop(lease_id, None)
        self._of_keys.pop(lease_id, None)

    def take(self, count_max: int) -> list[int]:
        """Remove and return the next leases."""
        taken = list(islice(self, count_max))
        for lease_id in taken:
            self.discard(lease_id)
        return taken


class TimingWheel:
    """The leases of one kind, each in the time slot of its next check."""

    def __init__(self, now_ms: Milliseconds) -> None:
        self._slots: dict[int, dict[int, None]] = {}
        self._slot_of: dict[int, int] = {}
        self._last_slot_done = now_ms // SLOT_MS

    def __contains__(self, lease_id: int) -> bool:
        return lease_id in self._slot_of

    def add(self, lease_id: int, check_at_ms: Milliseconds) -> None:
        """Put the lease into the slot that ends at or right after `check_at_ms`."""
        # `advance` may be emptying slot `_last_slot_done + 1` right now, so the lease goes into a later one.
        number = max(-(-check_at_ms // SLOT_MS), self._last_slot_done + 2)
        self._slots.setdefault(number, {})[lease_id] = None
        self._slot_of[lease_id] = number

    def discard(self, lease_id: int) -> None:
        number = self._slot_of.pop(lease_id, None)
        if number is not None:
            slot = self._slots[number]
            del slot[lease_id]
            if not slot:
                del self._slots[number]

    def advance(self, now_ms: Milliseconds, check: Callable[[int, Milliseconds], None], checks_left: int) -> None:
        """Remove and check the leases in past slots. Their number is limited, as all leases may be in one slot."""
        current = now_ms // SLOT_MS
        while self._last_slot_done < current:
            number = self._last_slot_done + 1
            slot = self._slots.get(number)
            if slot is None and current - number > len(self._slots):
                # Jump to the next occupied slot. After a long stall, visiting each empty slot would take too long.
                self._last_slot_done = (
                    min((taken for taken in self._slots if taken <= current), default=current + 1) - 1
                )
                continue
            while slot:
                if not checks_left:
                    return
                checks_left -= 1
                lease_id, _ = slot.popitem()
                del self._slot_of[lease_id]
                check(lease_id, now_ms)
            self._slots.pop(number, None)
            self._last_slot_done = number
