"""How the earlier runs of a job have ended, according to its history. The bounds on free returns count these.

A launch reports what it has seen. What only its executor knows, the dispatcher adds afterwards.
"""

import re
from itertools import pairwise, takewhile
from typing import Any, Final, Literal

from raftkv.jobs.model.job import (
    ENDED,
    NOTE_BYTES_MAX,
    QUEUED,
    QUICK,
    RUNNING,
    SUBMITTED,
    UNSAVED,
    Job,
    replaced,
    shortened,
)

UNSAVED_MAX: Final = 2
UNSAVED_IN_PODS_MAX: Final = 9
"""Pods get more free returns, because a node that is short of memory also evicts pods that have not caused that."""
REMOVED: Final = "removed"
"""This marks an entry with UNSAVED whose launch the dispatcher has removed. Its absence then shows no outside stop."""

Entry = dict[str, Any]
Blame = Literal["unknown", "outside", "perhaps the job", "the job"]
"""Who has caused the stop of a launch, as far as its executor knows."""


def _runs(job: Job) -> list[tuple[Entry, Entry]]:
    """The entries of the start and the end of each run since the job was submitted or retried, the latest first."""
    since_retry = takewhile(lambda pair: pair[0]["state"] not in ENDED, reversed([*pairwise(job.history)]))
    return [(start, end) for start, end in since_retry if start["state"] == RUNNING]


def marked(job: Job, mark: str) -> Job:
    """The job with UNSAVED or QUICK in the newest entry of its history."""
    return replaced(job, history=[*job.history[:-1], {**job.history[-1], mark: True}])


def marked_in_a_row(job: Job, mark: str) -> int:
    """How many of the latest runs have this mark. The other mark does not end the row, or the two could alternate."""
    row = takewhile(lambda end: UNSAVED in end or QUICK in end, (end for _, end in _runs(job)))
    return sum(mark in end for end in row)


def was_last_run_killed(job: Job) -> bool:
    """Whether somebody other than its worker has recorded the end of the last run, as after a lost node."""
    return any(start["who"] != end["who"] for start, end in _runs(job)[:1])


def unexplained_worker(job: Job) -> str:
    """The worker of the last run, if that is marked as UNSAVED and its launch was not removed. Otherwise ""."""
    return next((start["who"] for start, end in _runs(job)[:1] if end.get(UNSAVED) and REMOVED not in end), "")


def _end_of(job: Job, worker_suffix: str) -> int:
    """The index of the history entry that ends the run of a worker, or 0."""
    runs = enumerate(pairwise(job.history), 1)
    return next(
        (at for at, (start, _) in runs if start["state"] == RUNNING and start["who"].endswith(worker_suffix)), 0
    )


def with_cause(job: Job, worker_suffix: str, cause: str, blame: Blame = "unknown", who: str = "") -> Job:
    """The job with `cause` in the note on the end of a worker's run, or the same object if that adds nothing.

    An outside stop does not count for the bound on free returns. One that the job may have caused counts, even after a
    save. If a job that was given back has caused the stop or is over the bound, `who` fails that attempt.
    """
    cause = shortened(cause, NOTE_BYTES_MAX - len(": ..."))
    index = _end_of(job, worker_suffix)
    if not index or not (note := job.history[index].get("note", "")) or cause in note or REMOVED in job.history[index]:
        return job
    history = job.history.copy()
    history[index] = end = {**history[index], "note": shortened(f"{cause}: {note}", NOTE_BYTES_MAX)}
    was_given_back = end["attempt"] < history[index - 1]["attempt"]
    if blame == "outside":
        end.pop(UNSAVED, None)
    elif blame == "perhaps the job" and was_given_back:
        end[UNSAVED] = True
    is_last_error = job.error and all(later["state"] != RUNNING for later in history[index:])
    job = replaced(job, history=history, error=f"{cause}: {job.error}" if is_last_error else job.error)
    if not (was_given_back and all(later["state"] in (QUEUED, SUBMITTED) for later in history[index:])):
        return job
    if blame == "perhaps the job" and (count := marked_in_a_row(job, UNSAVED)) > UNSAVED_IN_PODS_MAX:
        cause = f"stopped {count} times in a row: {cause}"
    elif blame != "the job":
        return job
    # Only a running job can fail, but the history gets no start.
    return replaced(job, state=RUNNING, attempt=job.attempt + 1, starts=0.0).given_up(who, cause)


def without_launch(job: Job, worker_suffix: str, link: str) -> Job:
    """The job as it is to read once the dispatcher has removed a launch, to which `link` leads. Or the same object."""
    pointer = re.compile(rf"; see {re.escape(link)}(?![\w-])")
    history = [{**line, "note": pointer.sub("", line["note"])} if "note" in line else line for line in job.history]
    if (index := _end_of(job, worker_suffix)) and history[index].get(UNSAVED):
        history[index] = {**history[index], REMOVED: True}
    changes = {"history": history, "error": pointer.sub("", job.error), "link": "" if job.link == link else job.link}
    return replaced(job, **changes) if any(getattr(job, name) != new for name, new in changes.items()) else job
