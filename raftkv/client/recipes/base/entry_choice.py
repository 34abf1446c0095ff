"""Chooses the job or item that a worker claims next: the first one in the queue, unless workers compete.

A worker reads the head of the queue, and claims one entry after another from that read. After it has lost a race, it
chooses at random among the first `spread` entries of the highest priority. `spread` grows fourfold with each lost race,
and shrinks a little with each claim. So a few workers claim nearly in order, and a single worker strictly so.

A read is valid until another entry is queued, which might belong before all others. Every client that queues an entry
writes the wake-up key (idle_workers.py), so a worker claims on the condition that this key is unchanged.
"""

import os
from threading import local
from typing import Final, Sequence

from raftkv.client.recipes.base.idle_workers import UPKEEP_S, WAKE_UP_KEY
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import as_integer
from raftkv.client.sansio.txn import Compare, ModRevision
from raftkv.common.units import Revision
from raftkv.errors import InvalidRequest

PRIORITY_MAX: Final = 10**9
SPREAD_MIN: Final = 32
SPREAD_GROWTH: Final = 4
SPREAD_MAX: Final = 100_000
UPKEEP_S_PER_SPREAD: Final = 0.01
PRIORITY_BYTES: Final = len("q/0000000000/")
"""The length of the table and the priority with which the name of each entry begins."""


def checked_priority(priority: int) -> int:
    """Return the priority as an int. Raises InvalidRequest if it is out of range."""
    priority = as_integer(priority, "priority")
    if not -PRIORITY_MAX <= priority <= PRIORITY_MAX:
        raise InvalidRequest(f"the priority must be between -{PRIORITY_MAX} and {PRIORITY_MAX}")
    return priority


class EntryChoice(local):
    """The entries that one worker will try next. It is thread-local, so each thread is a separate worker."""

    def __init__(self, prefix: bytes) -> None:
        self._wake_up_key = prefix + WAKE_UP_KEY
        self._priority_ends = len(prefix) + PRIORITY_BYTES
        self._revision: Revision = 0
        self._entries: list[KeyValue] = []
        self._read_again = Deadline(0)
        self.spread = 1

    @property
    def upkeep_s(self) -> float:
        """Seconds between this worker's checks for upkeep. The more workers there are, the less often each checks."""
        return UPKEEP_S + UPKEEP_S_PER_SPREAD * self.spread

    @property
    def is_unchanged(self) -> Compare:
        """The condition that nothing was queued since this worker has read the queue."""
        return ModRevision(self._wake_up_key) < self._revision + 1

    def on_read(self, entries: Sequence[KeyValue], revision: Revision, *, is_quiet: bool) -> None:
        """Remember the entries that were waiting at `revision`.

        `is_quiet` says that nothing was queued since the previous read. If something was, this read will probably be
        outdated soon, too, so it serves only one claim.
        """
        if self.spread > 1:
            first = entries[0].key[: self._priority_ends] if entries else b""
            entries = [entry for entry in entries[: self.spread] if entry.key.startswith(first)]
            entries = sorted(entries, key=lambda _: os.urandom(4))
        self._entries, self._revision = list(entries), revision
        self._read_again = Deadline(self.upkeep_s if is_quiet else 0)

    @property
    def is_outdated(self) -> bool:
        """Whether the queue has to be read again before the next claim."""
        return self._read_again.has_passed

    def take(self, count: int = 1) -> Sequence[KeyValue]:
        """Remove and return the entries to claim next."""
        taken, self._entries = self._entries[:count], self._entries[count:]
        return taken

    def on_claimed(self) -> None:
        self.spread = max(self.spread * 63 // 64, 1)

    def forget(self) -> None:
        """Read the queue again before the next claim."""
        self._read_again = Deadline(0)

    def on_lost(self) -> None:
        """Record a lost race. The other entries of the read are probably taken too, so read again and spread out."""
        self.forget()
        self.spread = min(max(SPREAD_GROWTH * self.spread, SPREAD_MIN), SPREAD_MAX)


def random_below(count: int) -> int:
    return int.from_bytes(os.urandom(4)) % count
