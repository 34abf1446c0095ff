"""The keys that count the failed jobs of a sweep with `max_failures`. sweeps.py acts on them.

A sweep consists of the jobs with `max_failures` that have the same labels. The transaction that ends one of them
without success also writes its key in `raftkv.failed/SWEEP/`, and one in `raftkv.sweeps/failed/`, which asks for a
check of the count. That key is deleted after the check, so the upkeep finishes what a lost client has begun.
"""

import json
from typing import Final, Sequence

from raftkv.client.recipes.jobs.model import FAILED, TIMED_OUT, TRACE, Job
from raftkv.client.sansio.txn import Delete, Operation, Put

FAILURES: Final = (FAILED, TIMED_OUT)
UNCHECKED: Final = b"raftkv.sweeps/failed/"


def sweep_labels(job: Job) -> dict[str, str]:
    return {name: text for name, text in sorted(job.labels.items()) if name not in TRACE}


def sweep_name(job: Job) -> bytes:
    from hashlib import blake2b

    return blake2b(json.dumps(sweep_labels(job)).encode(), digest_size=12).hexdigest().encode()


def counted_prefix(prefix: bytes, sweep: bytes) -> bytes:
    return prefix + b"raftkv.failed/" + sweep + b"/"


def count_changes(prefix: bytes, old: Job, new: Job | None, expiry: int = 0) -> Sequence[Operation]:
    """What a change of a job with `max_failures` does to the count. `new` is None for a job that is removed.

    `expiry`: the lease of the document, whose end has to remove the job's key, too.
    """
    has_failed = new is not None and new.state in FAILURES
    if has_failed == (old.state in FAILURES):
        return ()
    sweep = sweep_name(old)
    key = counted_prefix(prefix, sweep) + old.id.encode()
    if not has_failed:
        return [Delete(key)]
    # Each job has its own request, because one transaction must not write a key twice.
    return [Put(key, "", lease=expiry), Put(prefix + UNCHECKED + sweep + b"/" + old.id.encode(), str(old.max_failures))]
