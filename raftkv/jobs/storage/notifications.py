"""The record that a job has finished, and that its waiters may not have been notified yet.

Notifying the waiters takes many transactions, and can be interrupted. So the transaction that finishes a job also
writes `raftkv.notify/ID` if any job waits for it. The client that has notified them all deletes that key, and every
upkeep looks for such keys.

The key has no lease, so it still proves a success after `keep` has removed the job. Clients and members up to version
0.8 neither write nor read it. The upkeep finds their omissions by checking the dependencies in turn.
"""

from typing import AsyncIterator, Final

from raftkv.client.recipes.base.paging import pages, read
from raftkv.client.results import KeyValue, OperationResult, RangeResult, TxnResult
from raftkv.client.sansio.txn import Get, Operation, Put, nested
from raftkv.jobs.model.job import SUCCEEDED, Job, as_id
from raftkv.jobs.storage.keys import NOTIFY_TABLE
from raftkv.jobs.storage.reading import JobReader

_SUCCESS: Final = b"raftkv job succeeded"
_OTHER_END: Final = b"raftkv job ended"


def record(table: JobReader, job: Job) -> Operation:
    """The operation that writes the key for a finished job, unless no job waits for it."""
    put = Put(table.notify_key(job.id), _SUCCESS if job.state == SUCCEEDED else _OTHER_END)
    return nested([table.is_not_needed(job.id)], (), [put])


def shows_waiters(result: OperationResult) -> bool:
    """Whether any job waits, given the result of `record` or of a read of the waiters."""
    if isinstance(result, RangeResult):
        return bool(result.kvs)
    return isinstance(result, TxnResult) and not result.succeeded


async def outstanding(table: JobReader) -> AsyncIterator[tuple[str, KeyValue]]:
    """Yield the id and the key of each job whose waiters may not have been notified."""
    prefix = table.prefix + NOTIFY_TABLE
    async for keys in pages(table.kv, prefix):
        for key in keys:
            if key.value in (_SUCCESS, _OTHER_END) and (job_id := as_id(key.key[len(prefix) :])):
                yield job_id, key


async def proves_success(table: JobReader, needed: str, wait_key: bytes) -> bool:
    """Whether the removed job `needed` had succeeded while this key in `w/` waited for it.

    A wait that began after the success can belong to a later job with the same id.
    """
    records, waits = (found.kvs for found in await read(table.kv, Get(table.notify_key(needed)), Get(wait_key)))
    if not (records and waits):
        return False
    return records[0].value == _SUCCESS and waits[0].create_revision <= records[0].mod_revision
