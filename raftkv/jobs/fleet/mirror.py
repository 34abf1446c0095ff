"""The placer's copy of a queue: its queued jobs, machines and offers, kept current by one watch.

The copy has a few fields of each queued job, and nothing of jobs in other states. The documents of a long queue are
read in pieces, in the order of the queue, so that its first jobs start while the rest is being read.
"""

import asyncio
from bisect import bisect_left, insort
from itertools import islice
from typing import Final, Iterable, Iterator, NamedTuple, TypeVar

from raftkv.client.recipes.base.paging import pages, ranges_of, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Get
from raftkv.common.units import Revision
from raftkv.jobs.model.job import QUEUED, as_id, is_queue_name
from raftkv.jobs.placement.avoidance import Failures, is_minute_over, queued_at
from raftkv.jobs.placement.records import (
    PRECEDENCE_START,
    Kind,
    MachineRecord,
    Precedence,
    kind_of,
    unpack_machine,
)
from raftkv.jobs.storage.keys import (
    AT_WORK_TABLE,
    DOCUMENT_TABLE,
    FAILING_TABLE,
    FLEET_TABLE,
    MACHINE_FAILURE_TABLE,
    QUEUED_TABLE,
    SET_ASIDE_TABLE,
    FleetKeys,
)
from raftkv.jobs.storage.reading import DOCUMENTS_READ
from raftkv.jobs.storage.table import JobTable
from raftkv.jobs.worker.failing_machines import failures_in, is_aside_key

Key = TypeVar("Key")
Value = TypeVar("Value")

READS_AT_ONCE: Final = 16
"""The most requests for documents that are made between two plans."""


class Queued(NamedTuple):
    """A queued job."""

    precedence: Precedence
    id: str
    kind: Kind


class Mirror:
    """A copy of one queue. `changed` is set after each change."""

    def __init__(self, table: JobTable, changed: asyncio.Event) -> None:
        self._table = table
        self._keys = FleetKeys(table.prefix)
        self._changed = changed
        self.revision: Revision = 0
        self.machines: dict[int, MachineRecord] = {}
        self.offers: dict[bytes, KeyValue] = {}
        self.refusals: dict[bytes, KeyValue] = {}
        self.requests: dict[int, KeyValue] = {}
        """The keys of the requests to the pool, by their leases."""
        self.drained: set[str] = set()
        self._set_aside: set[str] = set()
        self._failed_in_a_row: dict[str, int] = {}
        self._suspects: set[str] = set()
        self.failures = Failures(self._set_aside, self._failed_in_a_row, self._suspects)
        self.is_paused = False
        self.by_kind: dict[Kind, list[Queued]] = {}
        self._jobs: dict[str, Queued] = {}
        self._entries: dict[str, KeyValue] = {}
        """The entry in `q/` of each queued job, by id."""
        self._unread: dict[str, None] = {}
        self._not_late: dict[str, float] = {}
        """When each job was queued that has failed an attempt and is not late yet."""
        self._at_work: dict[str, dict[bytes, Revision]] = {}

    @property
    def is_complete(self) -> bool:
        """Whether the documents of all queued jobs were read."""
        return not self._unread

    def startable(self, kind: Kind) -> Iterator[Queued]:
        """Yield the jobs of a kind in order, except those that a worker of the previous attempt still works on."""
        for job in self.by_kind.get(kind, ()):
            queued_at = self._entries[job.id].create_revision
            if all(claimed_at > queued_at for claimed_at in self._at_work.get(job.id, {}).values()):
                yield job

    def update_late(self) -> list[str]:
        """Give the jobs that have become late (placement/avoidance.py) their new kind, and return their ids."""
        late = [self._jobs[job_id] for job_id, since in self._not_late.items() if is_minute_over(since)]
        for job in late:
            self._forget(job.id)
            self._add(job._replace(kind=job.kind._replace(is_late=True)))
        return [job.id for job in late]

    def is_queued(self, job_id: str) -> bool:
        return job_id in self._entries

    def kinds_of(self, job_ids: Iterable[str]) -> dict[str, Kind]:
        """The kinds of those of these jobs that are queued, by id."""
        return {job_id: self._jobs[job_id].kind for job_id in job_ids if job_id in self._jobs}

    def offered(self) -> Iterator[tuple[bytes, int, str]]:
        """Yield the key of each offer, the presence of its machine, and the id of its job."""
        for key in self.offers:
            presence, _, job_id = key[len(self._keys.offers) :].partition(b"/")
            if lease := _lease_in(presence):
                yield key, lease, job_id.decode(errors="replace")

    async def load(self) -> None:
        """Read everything except the documents of the jobs. Raises Compacted."""
        table, prefix = self._table, self._table.prefix
        done = await table.kv.txn().then(Get(table.paused_key)).commit()
        self.revision, self.is_paused = done.revision, bool(ranges_of(done)[0].kvs)
        for part in (
            prefix + FLEET_TABLE,
            table.drained_key(""),
            prefix + SET_ASIDE_TABLE,
            prefix + FAILING_TABLE,
            prefix + MACHINE_FAILURE_TABLE,
            prefix + AT_WORK_TABLE,
            prefix + QUEUED_TABLE,
        ):
            async for entries in pages(table.kv, part, revision=done.revision):
                for entry in entries:
                    self._apply(entry, exists=True)

    async def follow(self) -> None:
        """Apply the changes since `load`, until the task is cancelled. Raises WatchCompacted."""
        table = self._table
        async with table.kv.watch(prefix=table.prefix, start_revision=self.revision + 1) as watch:
            async for batch in watch.batches():
                # Apply the documents last, because a document is ignored unless its job's entry in `q/` is known.
                for event in sorted(batch.events, key=lambda event: event.key.startswith(table.job_key(""))):
                    self._apply(event.kv, exists=event.type == "put")
                self.revision = batch.revision
                self._changed.set()

    async def read_documents(self) -> None:
        """Read some of the documents that are missing."""
        table = self._table
        for _ in range(READS_AT_ONCE):
            ids = list(islice(self._unread, DOCUMENTS_READ))
            if not ids:
                return
            found = await read(table.kv, *(Get(table.job_key(job_id)) for job_id in ids))
            for job_id, documents in zip(ids, found, strict=True):
                if job_id in self._unread:  # otherwise the watch has brought a change meanwhile
                    del self._unread[job_id]
                    for document in documents.kvs:
                        self._on_document(job_id, document)

    def _apply(self, entry: KeyValue, *, exists: bool) -> None:
        """Update the copy for one key that was written or deleted. storage/keys.py describes the tables."""
        table, key = self._table, entry.key
        head, slash, name = key[len(table.prefix) :].partition(b"/")
        part = head + slash
        if part == DOCUMENT_TABLE:
            if exists and (job_id := as_id(name)) in self._entries:
                self._unread.pop(job_id, None)
                self._on_document(job_id, entry)
        elif part == QUEUED_TABLE:
            if is_queue_name(name) and (job_id := as_id(name.split(b"/", 2)[2])):
                self._on_entry(job_id, entry, exists=exists)
        elif part == AT_WORK_TABLE:
            job_id = as_id(name.partition(b"/")[0])
            if key.startswith(table.at_work_prefix(job_id)):
                workers = self._at_work.setdefault(job_id, {})
                _set_item(workers, key, entry.create_revision, exists)
                if not workers:
                    del self._at_work[job_id]
        elif part == SET_ASIDE_TABLE:
            _set_member(self._set_aside, name.decode(errors="replace"), exists and is_aside_key(entry))
        elif part == MACHINE_FAILURE_TABLE:
            _set_member(self._suspects, name.decode(errors="replace"), exists and failures_in(entry) > 0)
        elif part == FAILING_TABLE:
            _set_item(self._failed_in_a_row, name.decode(errors="replace"), entry.version, exists)
        elif key == table.paused_key:
            self.is_paused = exists
        elif key.startswith(table.drained_key("")):
            _set_member(self.drained, name.decode(errors="replace"), exists)
        elif part == FLEET_TABLE:
            self._on_fleet_key(entry, exists=exists)

    def _on_fleet_key(self, entry: KeyValue, *, exists: bool) -> None:
        """Update the copy for one of the keys that placement/records.py describes."""
        keys, key = self._keys, entry.key
        if key.startswith(keys.offers):
            _set_item(self.offers, key, entry, exists)
        elif key.startswith(keys.refusals):
            _set_item(self.refusals, key, entry, exists)
        elif key.startswith(keys.machines):
            self.machines.pop(_lease_in(key), None)
            if exists and (record := unpack_machine(entry)) is not None:
                self.machines[entry.lease] = record
        elif key.startswith(keys.requests):
            self.requests.pop(_lease_in(key), None)
            if exists and entry.lease == _lease_in(key) != 0:
                self.requests[entry.lease] = entry

    def _on_entry(self, job_id: str, entry: KeyValue, *, exists: bool) -> None:
        known = self._entries.get(job_id)
        # A change of priority adds one entry and deletes another one, in any order.
        if not exists and (known is None or known.key != entry.key):
            return
        self._forget(job_id)
        if exists:
            self._entries[job_id], self._unread[job_id] = entry, None
        else:
            del self._entries[job_id]
            self._unread.pop(job_id, None)

    def _on_document(self, job_id: str, document: KeyValue) -> None:
        self._forget(job_id)
        job = self._table.job_of(document)
        if job is None or job.state != QUEUED:
            return
        precedence = (PRECEDENCE_START, -job.priority, document.create_revision, job.order)
        self._add(queued := Queued(precedence, job_id, kind_of(job)))
        if job.attempt and not queued.kind.is_late:
            self._not_late[job_id] = queued_at(job)

    def _add(self, job: Queued) -> None:
        self._jobs[job.id] = job
        insort(self.by_kind.setdefault(job.kind, []), job)

    def _forget(self, job_id: str) -> None:
        self._not_late.pop(job_id, None)
        if (job := self._jobs.pop(job_id, None)) is not None:
            others = self.by_kind[job.kind]
            del others[bisect_left(others, job)]
            if not others:
                del self.by_kind[job.kind]


def _set_member(names: set[str], name: str, is_member: bool) -> None:
    if is_member:
        names.add(name)
    else:
        names.discard(name)


def _set_item(items: dict[Key, Value], key: Key, value: Value, exists: bool) -> None:
    if exists:
        items[key] = value
    else:
        items.pop(key, None)


def _lease_in(key: bytes) -> int:
    """The lease id in the last segment of a key, or 0 if that segment is not one."""
    try:
        return int(key.rpartition(b"/")[2], 16)
    except ValueError:
        return 0
