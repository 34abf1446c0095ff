"""The index of queued jobs by what they need.

The index is the table `q/` itself. The stored order number of a job begins with its kind (resources.py), so the entries
of one priority and kind are a range of their own, called a group here: `q/PRIORITY/KIND ORDER/ID`. A worker passes a
group that it cannot do with one read, and merges the others by their order numbers.

Clients of all versions name an entry by the stored number. So they write and delete the right one, and the index cannot
become stale. Jobs that clients up to version 0.3.1 have submitted are of kind 0 whatever they need.
"""

from typing import Final

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.client.recipes.base.entry_choice import PRIORITY_BYTES
from raftkv.client.recipes.base.paging import after, page, read
from raftkv.client.recipes.jobs import model as job_model
from raftkv.client.recipes.jobs.model import Job
from raftkv.client.recipes.jobs.resources import KIND_DIGITS
from raftkv.client.sansio.txn import Range
from raftkv.wire.commands import prefix_range_end

GROUPS_COUNTED_MAX: Final = 32


class Groups:
    """The parts of the keys in the table `q/` of one queue."""

    def __init__(self, prefix: bytes) -> None:
        self._priority_ends = len(prefix) + PRIORITY_BYTES
        self._kind_ends = self._priority_ends + KIND_DIGITS

    def priority_of(self, entry: bytes) -> bytes:
        """The prefix of all entries with the same priority."""
        return entry[: self._priority_ends]

    def group_of(self, entry: bytes) -> bytes:
        """The prefix of all entries with the same priority and kind."""
        return entry[: self._kind_ends]

    def has_kind(self, entry: bytes) -> bool:
        """Whether all jobs of its group need the same."""
        return entry[self._priority_ends : self._kind_ends] != b"0" * KIND_DIGITS

    def behind(self, entry: bytes) -> bytes:
        """Where the next group begins."""
        return prefix_range_end(self.group_of(entry))

    def turn_of(self, entry: bytes) -> bytes:
        """The key that an entry would have in kind 0. It sorts all kinds by priority, then by submission."""
        return entry[: self._priority_ends] + b"0" * KIND_DIGITS + entry[self._kind_ends :]


async def count_before(kv: ClientOperations, prefix: bytes, job: Job) -> int:
    """How many queued jobs come before this one. It is too low if its priority has very many kinds."""
    groups, queue = Groups(prefix), prefix + b"q/"
    own = queue + job_model.queue_name(job)
    priority, order = groups.priority_of(own), own.removeprefix(groups.group_of(own))
    found, start = {groups.group_of(own)}, b""
    for _ in range(GROUPS_COUNTED_MAX):
        (first,) = await read(kv, page(priority, limit=1, start=start, keys_only=True))
        if not first.kvs:
            break
        entry = first.kvs[0]
        if job_model.is_queue_name(entry.key[len(queue) :]):
            found.add(groups.group_of(entry.key))
            start = groups.behind(entry.key)
        else:
            start = after(entry)
    ranges = [(queue, priority), *((group, group + order) for group in sorted(found))]
    return sum(each.count for each in await read(kv, *(Range(*ends, count_only=True) for ends in ranges)))
