"""The keys that count the failed jobs of a sweep with `max_failures`. upkeep/sweeps.py acts on them.

A sweep consists of the jobs with `max_failures` that have the same labels. The transaction that fails one of these jobs
writes two more keys. The key in `raftkv.failed/SWEEP/` counts the failure, and the key in `raftkv.sweeps/failed/`
requests a check of the count. The request is deleted only after the check, so the upkeep completes a check whose client
has crashed.
"""

import json
from typing import Final

from raftkv.jobs.model.job import FAILED, TIMED_OUT, TRACE, Job
from raftkv.jobs.storage.keys import SWEEP_FAILURE_TABLE

FAILURES: Final = (FAILED, TIMED_OUT)
EXPIRES: Final = b"expires"
"""The value of the counting key of a job with `keep_failed`. Such a key still counts after its job has expired."""
OUTLASTS_S: Final = 7 * 24 * 3600.0
"""How much longer than its job such a key is kept.

It has to expire by itself, because no client is involved when the last job of the sweep expires.
"""


def sweep_labels(job: Job) -> dict[str, str]:
    return {name: text for name, text in sorted(job.labels.items()) if name not in TRACE}


def sweep_name(job: Job) -> bytes:
    from hashlib import blake2b

    return blake2b(json.dumps(sweep_labels(job)).encode(), digest_size=12).hexdigest().encode()


def counted_prefix(prefix: bytes, sweep: bytes) -> bytes:
    return prefix + SWEEP_FAILURE_TABLE + sweep + b"/"


def counted_s(job: Job) -> float:
    """For how many seconds the failure of a job counts. 0 means as long as the job exists, or not at all."""
    return job.keep_failed + OUTLASTS_S if job.max_failures and job.keep_failed and job.state in FAILURES else 0.0
