"""The value of RAFTKV_JOB_START, by which the ranks of a job find each other, and no ranks of another attempt."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.jobs.model.job import Job


def start_of(job: "Job") -> int:
    """When the current attempt began, in milliseconds since 1970. Unlike a token, it is the same for all its workers.

    Unlike the number of the attempt, it differs after a retry, and for a new job with the id of a removed one.
    """
    # The entry of the start is the first of the last entries that have the job's state. Later ones are notes.
    first = job.history[-1]
    for line in reversed(job.history):
        if (line["state"], line["attempt"]) != (job.state, job.attempt):
            break
        first = line
    return round(1000 * float(first["when"]))
