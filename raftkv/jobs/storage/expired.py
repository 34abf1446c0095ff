"""Remembers the jobs with labels that have finished without success, after `keep_failed` or `keep` has removed them.

No client is involved when a job expires. So the transaction that finishes such a job also writes its record,
`raftkv.expired/ID`: a document with little more than its state and its labels. A retry, a removal, or the success of
another job with this id deletes the record (entries.py).

A record counts for a set of labels while a job with these labels exists that was submitted before the expiry. Later
jobs alone are a new sweep that reuses the name. `prune` deletes the records that count for no labels any more.
"""

from dataclasses import dataclass
from math import inf
from typing import AsyncIterator, Callable, Final, Iterable, NamedTuple, Sequence

from raftkv.client.process.clock import time
from raftkv.client.recipes.base.paging import page, pages
from raftkv.client.results import KeyValue, RangeResult, TxnResult
from raftkv.client.sansio.txn import Delete, Get, ModRevision, Operation, Put, missing, nested
from raftkv.common.limits import KIB
from raftkv.common.units import Revision
from raftkv.jobs.model.job import RETRYABLE, Job, find_job, recurring_id
from raftkv.jobs.storage.keys import EXPIRED_TABLE, LAST_PRUNING_KEY
from raftkv.jobs.storage.reading import OPERATIONS_AT_ONCE, JobReader
from raftkv.jobs.storage.search import hints_for_any, search
from raftkv.jobs.storage.selection import submitted_at
from raftkv.jobs.storage.sweep_failures import sweep_labels
from raftkv.wire.hints import Hints, may_match

LABEL_LETTERS_MAX: Final = 16 * KIB
"""A record leaves out the longest labels beyond this size, so that it fits into a request beside its job."""
PRUNING_INTERVAL_S: Final = 24 * 3600.0
"""Pruning is rare, because it searches the queue."""


class Record(NamedTuple):
    """A decoded record. Its job may not have expired yet."""

    job: Job
    key: KeyValue

    @property
    def expires(self) -> float:
        return float(self.job.history[-1]["when"]) + self.job.kept_s


@dataclass(slots=True)
class Oldest:
    """When the oldest of some existing jobs was submitted."""

    time_s: float = inf
    revision: float = inf

    def add(self, job: Job, document: KeyValue) -> None:
        self.time_s = min(self.time_s, submitted_at(job))
        self.revision = min(self.revision, document.create_revision)

    def precedes(self, record: Record) -> bool:
        """Whether it was submitted before the job of the record expired."""
        # The revisions decide the usual case without any clock. Only times can place a job between failure and expiry.
        return self.revision <= record.key.mod_revision or self.time_s < record.expires


def record_name(job_id: str) -> bytes:
    return EXPIRED_TABLE + job_id.encode()


def record_of(job: Job) -> bytes:
    """The record of a job in its state, or b"" if it has none."""
    if not (job.labels and job.state in RETRYABLE and job.kept_s and job.history):
        return b""
    # The runs of a recurring job never end, so a failure among them would count forever.
    if job.is_recurring or recurring_id(job):
        return b""
    labels: dict[str, str] = {}
    letters = 0
    for name, text in sorted(sweep_labels(job).items(), key=lambda label: len(str(label))):
        letters += len(str((name, text)))
        if letters <= LABEL_LETTERS_MAX:
            labels[name] = text
    history = [job.history[0], {name: job.history[-1][name] for name in ("state", "when")}]
    record = Job(
        job.id,
        "",
        job.state,
        labels=labels,
        history=history,
        order=job.order,
        tenant=job.tenant,
        keep=job.keep,
        keep_failed=job.keep_failed,
    )
    return record.pack() if labels else b""


async def _records(table: JobReader, hints: Hints, revision: Revision = 0) -> AsyncIterator[list[Record]]:
    """Yield pages of the records that may match `hints`. Raises Compacted."""
    async for keys in pages(table.kv, table.prefix + EXPIRED_TABLE, revision=revision):
        yield [record for key in keys if may_match(key.value, hints) and (record := _decoded(table, key))]


def _decoded(table: JobReader, key: KeyValue) -> Record | None:
    job = find_job(key)
    is_record = job is not None and job.state in RETRYABLE and job.history
    return Record(job, key) if job and is_record and key.key == table.prefix + record_name(job.id) else None


async def counted(
    table: JobReader, hints: Hints, is_chosen: Callable[[Job], bool], oldest: Oldest, revision: Revision = 0
) -> list[Job]:
    """The jobs of the records that count for the chosen jobs. `oldest` is the first of these that exists.

    Some of the jobs may still exist, or have been submitted again. Raises Compacted.
    """
    return [
        record.job
        async for records in _records(table, hints, revision)
        for record in records
        if oldest.precedes(record) and is_chosen(record.job)
    ]


async def remove(table: JobReader, job_id: str) -> bool:
    """Delete the record of a job that has expired. Returns whether there was one."""
    key = await table.kv.get_kv(table.prefix + record_name(job_id))
    record = None if key is None else _decoded(table, key)
    return record is not None and bool(await _delete(table, [record]))


async def remove_all(table: JobReader, is_chosen: Callable[[Job], bool]) -> AsyncIterator[list[Job]]:
    """Delete the records of the chosen jobs that have expired, and yield these jobs in batches."""
    async for records in _records(table, []):
        if deleted := await _delete(table, [record for record in records if is_chosen(record.job)]):
            yield deleted


async def _delete(table: JobReader, records: Sequence[Record]) -> list[Job]:
    """Delete these records, unless they have changed or their jobs exist. Returns the jobs of the deleted ones."""
    deleted = []
    for first in range(0, len(records), OPERATIONS_AT_ONCE):
        batch = records[first : first + OPERATIONS_AT_ONCE]
        parts = (
            nested([ModRevision(key.key) == key.mod_revision, missing(table.job_key(job.id))], [Delete(key.key)])
            for job, key in batch
        )
        for record, result in zip(batch, (await table.kv.txn().then(*parts).commit()).responses, strict=True):
            if isinstance(result, TxnResult) and result.succeeded:
                deleted.append(record.job)
    return deleted


def pruning_reads(prefix: bytes) -> Iterable[Operation]:
    """The reads whose answers `prune_if_due` takes. The upkeep adds them to a request that it sends anyway."""
    return page(prefix + EXPIRED_TABLE, limit=1, keys_only=True), Get(prefix + LAST_PRUNING_KEY)


async def prune_if_due(table: JobReader, records: RangeResult, last: RangeResult) -> None:
    """Call `prune`, unless some client has done so within PRUNING_INTERVAL_S."""
    last_s = int(last.kvs[0].value) if last.kvs and last.kvs[0].value.isdigit() else 0
    if records.kvs and abs(int(time()) - last_s) >= PRUNING_INTERVAL_S:
        key = table.prefix + LAST_PRUNING_KEY
        is_first = ModRevision(key) == (last.kvs[0].mod_revision if last.kvs else 0)
        if (await table.kv.txn().if_(is_first).then(Put(key, b"%d" % time())).commit()).succeeded:
            await prune(table)


async def prune(table: JobReader) -> None:
    """Delete the records that share no label with any job from before their expiry. Raises Compacted."""
    now = time()
    revision = (await table.kv.txn().then(Get(table.paused_key)).commit()).revision

    async def due() -> AsyncIterator[list[Record]]:
        async for records in _records(table, [], revision):
            yield [record for record in records if record.expires < now]

    oldest = {label: Oldest() async for records in due() for job, _ in records for label in job.labels.items()}
    if not oldest:
        return
    async for documents in search(table, hints_for_any({name: text} for name, text in oldest), revision):
        for document in documents:
            if job := table.job_of(document):
                for label in oldest.keys() & job.labels.items():
                    oldest[label].add(job, document)
    async for records in due():
        unused = [one for one in records if not any(oldest[label].precedes(one) for label in one.job.labels.items())]
        await _delete(table, unused)
