"""The index entries that follow from a job's document. Every change of a job writes their difference.

These keys do not follow from a document, and are written where their cause is known:
- Claims (`c/`, `u/`) belong to the lease of a worker, of which the document knows nothing.
- Timers (`t/`, `p/`, `d/`, `e/`, `raftkv.cron/new/`) expire with their leases, while the document stays as it is.
  table.py starts and stops them.
- The keys by which a job waits for labels name the awaited jobs, which are too many for a document (label_waits.py).
- Usage records outlive their jobs (usage.py).

Two entries change without their document. A worker that completes its part counts down the value in `r/`, and the
retry of a sweep resets its count in `raftkv.failed/`.
"""

import re
from itertools import filterfalse
from typing import Final, Mapping

from raftkv.client.results import KeyValue
from raftkv.client.sansio.txn import Delete, Operation, Put
from raftkv.jobs.model.job import (
    CANCELLED,
    FAILED,
    QUEUED,
    RUNNING,
    SUBMITTED,
    TIMED_OUT,
    Job,
    as_id,
    delay_name,
    is_queue_name,
    pack_running_entry,
    queue_name,
)
from raftkv.jobs.model.label_entries import is_label_entry
from raftkv.jobs.model.resources import DEMAND
from raftkv.jobs.storage import expired, label_waits
from raftkv.jobs.storage.keys import (
    ANY_END,
    CRON_ENTRY,
    CRON_JOB_TABLE,
    DELAYED_TABLE,
    INDEXED,
    LABEL_WAIT_TABLE,
    NEEDS_TABLE,
    PROGRESS_LIMIT_TABLE,
    QUEUED_TABLE,
    RUNNING_TABLE,
    STATE_TABLE,
    UNCHECKED_TABLE,
    WAIT_TABLE,
)
from raftkv.jobs.storage.sweep_failures import EXPIRES, FAILURES, counted_prefix, counted_s, sweep_name

INDEXED_STATES: Final = (SUBMITTED, FAILED, TIMED_OUT, CANCELLED)
"""The states in the index by state.

Queued and running jobs are indexed by `q/` and `r/`. Succeeded jobs have no entry, so a plain job never writes one.
"""
STATE_ENTRY: Final = b"raftkv job state"
LEFT_TO_UPKEEP: Final = (CRON_JOB_TABLE, LABEL_WAIT_TABLE, UNCHECKED_TABLE)
"""An entry in these tables asks the upkeep for a check. No change deletes it: the upkeep does, when it is done."""

_NEEDS_ENTRY: Final = b"raftkv job needs "
_NAME: Final = re.compile(rb"\d{20}/(.+)", re.DOTALL)


def entries(job: Job) -> dict[bytes, tuple[bytes, float]]:
    """The index keys of a job in its state, without the queue's prefix.

    Each key has its value, and the seconds after which it expires, or 0. The keys for dependencies come last.
    """
    found: dict[bytes, tuple[bytes, float]] = {}
    name = job.id.encode()
    if job.state == QUEUED:
        place, workers = queue_name(job), job.index_workers
        found[QUEUED_TABLE + place] = b"%d" % workers if workers > 1 else b"", 0
        if job.resources or job.max_failures:
            key, value = needs_entry(b"", place, workers)
            found[key] = value, 0
    elif job.state == RUNNING:
        found[RUNNING_TABLE + name] = pack_running_entry(job.workers, job.run_limit), 0
        if job.progress_limit:
            found[PROGRESS_LIMIT_TABLE + name] = b"", 0
    elif job.state in INDEXED_STATES:
        found[entry_key(b"", job)] = STATE_ENTRY, job.kept_s
    if job.max_failures and job.state in FAILURES:
        # Each job has its own request for a check, because one transaction must not write the same key twice.
        sweep, seconds = sweep_name(job), counted_s(job)
        found[counted_prefix(b"", sweep) + name] = EXPIRES if seconds else b"", seconds
        found[UNCHECKED_TABLE + sweep + b"/" + name] = str(job.max_failures).encode(), 0
    if record := expired.record_of(job):
        found[expired.record_name(job.id)] = record, 0
    if job.starts:
        found[DELAYED_TABLE + delay_name(job)] = INDEXED, 0
    if job.cron and job.follows_cron:
        found[CRON_JOB_TABLE + name] = CRON_ENTRY, 0
    if job.waits_for:
        # The waits for labels come first, so that they are written with the document and not before it.
        for entry in filter(is_label_entry, job.waits_for):
            found[label_waits.wait_of(job, entry).listed_key(b"")] = label_waits.ENTRY_VALUE, 0
        needs = set(job.needs)
        for other in filterfalse(is_label_entry, job.waits_for):
            found[WAIT_TABLE + other.encode() + b"/" + name] = INDEXED if other in needs else ANY_END, 0
    return found


def entry_changes(prefix: bytes, old: Job | None, new: Job | None, leases: Mapping[float, int] = {}) -> list[Operation]:
    """The operations that turn the entries of `old` into those of `new`.

    `old` is None for a new job, and `new` is None for a removed job. `leases` has a lease for each time after which an
    entry of `new` expires.
    """
    before, after = entries(old) if old else {}, entries(new) if new else {}
    operations: list[Operation] = [
        Delete(prefix + key) for key in before if key not in after and not key.startswith(LEFT_TO_UPKEEP)
    ]
    for key, (value, seconds) in after.items():
        # The entry by state is always written with the document, because the two share a lease and a mark
        # (older_clients/marks.py).
        if key not in before or value == STATE_ENTRY:
            operations.append(Put(prefix + key, value, lease=leases[seconds] if seconds else 0))
    if old is None and new and new.max_failures:  # the failure of an expired job with this id may still count
        operations.append(Delete(counted_prefix(prefix, sweep_name(new)) + new.id.encode()))
    # An existing job overrides the record of an earlier job with its id. That record must not count again afterwards.
    leaving = old if new is None else new if new.labels and new.kept_s else None
    if leaving and leaving.labels:
        name = expired.record_name(leaving.id)
        if name not in before and name not in after:
            operations.append(Delete(prefix + name))
    return operations


# The index by state: `is/STATE/ORDER/ID`.


def entries_prefix(prefix: bytes, state: str) -> bytes:
    return prefix + STATE_TABLE + state.encode() + b"/"


def entry_key(prefix: bytes, job: Job) -> bytes:
    return entries_prefix(prefix, job.state) + b"%020d/%s" % (job.order, job.id.encode())


def id_of_entry(name: bytes) -> str:
    """The job id in the part of a key after `entries_prefix`, or "" if that is not the name of an entry."""
    found = _NAME.fullmatch(name)
    return "" if found is None else as_id(found[1])


# The index by needs: `is/needing/DEMAND/PRIORITY/ORDER/ID`.


def kind_prefix(prefix: bytes, demand: int) -> bytes:
    return prefix + NEEDS_TABLE + b"%015d/" % demand


def needs_entry(prefix: bytes, name: bytes, index_workers: int) -> tuple[bytes, bytes]:
    """The key and the value in the index by needs for the job with this name and this value in `q/`."""
    return kind_prefix(prefix, index_workers // DEMAND) + name, _NEEDS_ENTRY + b"%d" % index_workers


def queue_entry_of(prefix: bytes, entry: KeyValue) -> KeyValue | None:
    """The key and the value in `q/` that an index entry stands for. None for a key of another program."""
    value = entry.value.removeprefix(_NEEDS_ENTRY)
    if value == entry.value or not value.isdigit() or len(value) > 30:
        return None
    name = entry.key.removeprefix(kind_prefix(prefix, int(value) // DEMAND))
    if name == entry.key or not is_queue_name(name):
        return None
    return entry._replace(key=prefix + QUEUED_TABLE + name, value=value)
