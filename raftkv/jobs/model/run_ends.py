"""How the earlier runs of a job have ended, according to its history. A dispatcher bounds free repetition with this."""

from itertools import pairwise, takewhile
from typing import Any

from raftkv.jobs.model.job import ENDED, RUNNING, UNSAVED, Job, replaced

Entry = dict[str, Any]


def _runs(job: Job) -> list[tuple[Entry, Entry]]:
    """The entries of the start and the end of each run since the job was submitted or retried, the latest first."""
    since_retry = takewhile(lambda pair: pair[0]["state"] not in ENDED, reversed([*pairwise(job.history)]))
    return [(start, end) for start, end in since_retry if start["state"] == RUNNING]


def as_unsaved(job: Job) -> Job:
    """The job with UNSAVED in the newest entry of its history."""
    return replaced(job, history=[*job.history[:-1], {**job.history[-1], UNSAVED: True}])


def unsaved_in_a_row(job: Job) -> int:
    """How many of the latest runs are marked as UNSAVED."""
    return len([*takewhile(lambda run: run[1].get(UNSAVED), _runs(job))])


def was_last_run_killed(job: Job) -> bool:
    """Whether somebody other than its worker has recorded the end of the last run, as after a lost node."""
    return any(start["who"] != end["who"] for start, end in _runs(job)[:1])
