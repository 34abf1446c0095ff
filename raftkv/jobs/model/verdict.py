"""Turns the end of a job's work into the job's outcome, for every runner. There is no I/O here.

A runner only names what has happened. A return is free, which means that it uses no attempt, if the program has saved,
or if somebody outside the job is known to have stopped it. Any other interruption may be the job's own doing, so it is
free only a few times in a row. docs/reference/jobs.md has the resulting table.
"""

from enum import Enum, auto
from math import inf
from typing import Final, Literal, NamedTuple, Sequence

from raftkv.common.exit_codes import SAVE_DONE, SAVE_SKIPPED, SAVED
from raftkv.jobs.model.job import ONE_ATTEMPT, QUICK, UNSAVED, Job
from raftkv.jobs.model.run_ends import UNSAVED_MAX, marked_in_a_row

QUICK_S: Final = 120.0
"""A run that asks for another one so soon may have failed at its start, as in `train || scontrol requeue`."""
QUICK_MAX: Final = 10
"""So many such runs in a row are free."""


class Stop(Enum):
    """Why the work was interrupted."""

    OUTSIDE = auto()
    """Somebody outside the job has stopped it, as by a preemption or a signal to a worker."""
    TIME_LIMIT = auto()
    """It has reached the executor's time limit, or has got the warning before that."""
    FATAL = auto()
    """It has lost its node, or has exceeded the `max_run` of its pool. A save makes no difference."""
    REQUEUED = auto()
    """Slurm was told to requeue it. Scripts do that after they have saved, and some after they have failed."""
    UNEXPLAINED = auto()
    """The job itself may have caused the stop, as with `scancel` in its script."""


class Event(NamedTuple):
    """What a runner knows once the work has ended."""

    failure: str = ""
    """How the work has failed, as "exit code 3", or "" after exit code 0."""
    stop: Stop | None = None
    why: str = ""
    """The stop in words."""
    has_saved: bool = False
    """The program has asked to be run again, by exit code 75 or a `stoppable` block."""
    run_seconds: float = inf
    cut_off: str = ""
    """The processes that the command has left at work in the background, so that they had to be stopped."""
    unsaved_max: int = UNSAVED_MAX
    """How many runs in a row are free that have an unexplained stop without a save."""
    forbids_requeue: bool = False
    """The job's script has `#SBATCH --no-requeue`."""


class Verdict(NamedTuple):
    kind: Literal["complete", "give back", "fail", "fail finally"]
    why: str = ""
    mark: str = ""
    """UNSAVED or QUICK, if the run counts for that bound on free returns."""


def event_of_exit(
    code: int, stop: Stop | None = None, why: str = "", orphan_codes: Sequence[int] = (), marks: bytes = b""
) -> Event:
    """The event of a command whose processes have all exited.

    A signal kills a shell at once, while its program still saves. So after a stop, the exit codes of such orphans count
    too, and so do the `marks` that `stoppable` has written to the file of SAVE_FILE_VARIABLE.
    """
    failure, is_skipped = f"exit code {code}" if code else "", SAVE_SKIPPED in marks
    if stop is None and not (is_skipped and code == SAVED):
        return Event(failure, has_saved=code == SAVED)
    has_saved = not is_skipped and (SAVED in (code, *orphan_codes) or SAVE_DONE in marks)
    why = (why or failure) + " (an error has skipped its save)" * is_skipped
    return Event(failure, stop or Stop.UNEXPLAINED, why, has_saved)


def verdict_of(event: Event, job: Job) -> Verdict:
    """`job` is the job as it was at the start of this run."""
    if event.stop is None:
        if event.has_saved:
            return _asked_to_return(event.failure, event, job)
        if event.failure:
            return Verdict("fail", event.failure)
        if event.cut_off:  # Each further attempt would be cut off too.
            advice = "add `wait PID` for each such process, as in `wait $!`, or `kill PID` if it is only a helper"
            problem = f"the command has exited without waiting for {event.cut_off}, which ran in the background"
            return Verdict("fail finally", f"{problem}: {advice}")
        return Verdict("complete")
    # After a stop, even exit code 0 proves nothing, because many programs exit with it when they are stopped.
    if event.forbids_requeue and not event.has_saved:
        return Verdict("fail finally", f"{event.why}, and `#SBATCH --no-requeue` forbids another start")
    if event.stop is Stop.FATAL:
        return Verdict("fail", event.why)
    unsaved = f"{event.why}, and the program has not reported a save with exit code {SAVED}"
    if event.stop is Stop.TIME_LIMIT and not event.has_saved:
        return Verdict("fail", unsaved)
    if job.attempts_max == 1 and not event.has_saved:
        return Verdict("fail finally", f"{event.why or 'interrupted'}; {ONE_ATTEMPT}")
    if event.stop is Stop.REQUEUED:
        return _asked_to_return(event.why, event, job)
    if event.has_saved or event.stop is Stop.OUTSIDE:
        return Verdict("give back", event.why)
    if (count := marked_in_a_row(job, UNSAVED) + 1) <= event.unsaved_max:
        return Verdict("give back", event.why, UNSAVED)
    return Verdict("fail", f"{unsaved}, {count} times in a row", UNSAVED)


def _asked_to_return(how: str, event: Event, job: Job) -> Verdict:
    if event.run_seconds >= QUICK_S:
        return Verdict("give back", how)
    count = marked_in_a_row(job, QUICK) + 1
    why = f"{how} within {QUICK_S:g} s of its start" + f", {count} times in a row" * (count > 1)
    return Verdict("give back" if count <= QUICK_MAX else "fail", why, QUICK)
