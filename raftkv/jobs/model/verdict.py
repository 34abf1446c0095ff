"""Turns the exit of a command into the outcome of its job or item, for every runner. There is no I/O here.

A runner only names what has happened. A return is free, which means that it uses no attempt, if the program has saved,
or if somebody outside the job is known to have stopped it. Any other interruption may be the job's own doing, so it is
free only a few times in a row. docs/reference/jobs.md has the resulting table.
"""

from enum import Enum, auto
from typing import Literal, NamedTuple

from raftkv.common.exit_codes import SAVED


class Stop(Enum):
    """Why a command was interrupted."""

    OUTSIDE = auto()
    """Somebody outside the job has stopped it, as by a preemption or a signal to a worker."""
    TIME_LIMIT = auto()
    """It has reached the executor's time limit, or has got the warning before that."""
    FATAL = auto()
    """It has lost its node, or has exceeded the `max_run` of its pool. A save makes no difference."""
    UNEXPLAINED = auto()
    """The job itself may have caused the stop, as with `scancel` in its script."""


class Event(NamedTuple):
    """What a runner knows once all processes of a command have exited."""

    failure: str = ""
    """How the command has failed, as "exit code 3", or "" after exit code 0."""
    stop: Stop | None = None
    why: str = ""
    """The stop in words."""
    has_saved: bool = False
    """The program has asked to be run again, with the exit code that the runner accepts for that."""
    unsaved_before: int = 0
    """How many runs in a row before this one had an unexplained stop without a save."""
    unsaved_max: int = 0
    """How many such runs in a row are free."""
    runs_once: bool = False
    """The job must not start again after an interruption, unless it has saved."""


class Verdict(NamedTuple):
    kind: Literal["complete", "give back", "fail", "fail finally"]
    why: str = ""
    is_unsaved: bool = False
    """The run counts for `Event.unsaved_before` of the next one."""


def verdict_of(event: Event) -> Verdict:
    if event.stop is None:
        if event.has_saved:
            return Verdict("give back", event.failure)
        return Verdict("fail", event.failure) if event.failure else Verdict("complete")
    # After a stop, even exit code 0 proves nothing, because many programs exit with it when they are stopped.
    if event.runs_once and not event.has_saved:
        return Verdict("fail finally", f"{event.why}, and `#SBATCH --no-requeue` forbids another start")
    if event.stop is Stop.FATAL:
        return Verdict("fail", event.why)
    if event.has_saved or event.stop is Stop.OUTSIDE:
        return Verdict("give back", event.why)
    unsaved = f"the program has not reported a save with exit code {SAVED}"
    if event.stop is Stop.TIME_LIMIT:
        return Verdict("fail", f"{event.why}, and {unsaved}")
    if event.unsaved_before < event.unsaved_max:
        return Verdict("give back", event.why, is_unsaved=True)
    return Verdict("fail", f"{event.why}, and {unsaved}, {event.unsaved_before + 1} times in a row", is_unsaved=True)
