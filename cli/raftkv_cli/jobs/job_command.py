"""What the command of a claimed job is given, and what it leaves behind."""

import os
import tempfile
from contextlib import contextmanager
from typing import Iterator, Mapping

from raftkv.api.blocking.job_claim import JobClaim
from raftkv.api.blocking.jobs import Jobs
from raftkv.errors import JobNotFound
from raftkv_cli.call import Call
from raftkv_cli.jobs.options import bytes_of, queue_of
from raftkv_cli.supervision.held_command import data_variables

RESULT_BYTES_MAX = 1024 * 1024


@contextmanager
def job_variables(call: Call, held: JobClaim) -> Iterator[dict[str, str]]:
    """Yields the command's variables. The files that they name last as long as the block."""
    with (
        data_variables("RAFTKV_JOB", bytes_of(held.job.payload)) as variables,
        tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as folder,
    ):
        yield {
            **variables,
            "RAFTKV_JOB_ID": held.id,
            "RAFTKV_JOB_QUEUE": os.fsdecode(queue_of(call)),
            "RAFTKV_JOB_TOKEN": str(held.token),
            "RAFTKV_JOB_ATTEMPT": str(held.job.attempt),
            "RAFTKV_JOB_RANK": str(held.rank),
            "RAFTKV_JOB_RESULT_FILE": os.path.join(folder, "result"),
        }


def read_result(variables: Mapping[str, str]) -> str:
    try:
        with open(variables["RAFTKV_JOB_RESULT_FILE"], "rb") as file:  # the cluster refuses more than RESULT_BYTES_MAX
            return file.read(RESULT_BYTES_MAX + 1).decode("utf-8", "replace").strip()
    except FileNotFoundError:
        return ""


def is_completed(jobs: Jobs, held: JobClaim) -> bool:
    """Whether COMMAND has completed the job itself, with `raftkv job complete`."""
    try:
        job = jobs.show(held.id)
    except JobNotFound:
        return False
    return job.state == "succeeded" and job.attempt == held.job.attempt
