"""Decides why a held command has exited, and what that means for its work. held_command.py does the I/O.

Slurm and service managers signal one process after the other, so the command can exit before its holder has got the
signal. The cause is UNDECIDED while that signal may still arrive. Nothing is reported or signalled in that state.
"""

import signal
from enum import Enum, auto
from typing import Final, NamedTuple

from raftkv.common.exit_codes import SAVED
from raftkv_cli import exit_codes
from raftkv_cli.stop_signals import STOPPING, WARNING

SIGNAL_SPREAD_SECONDS: Final = 2.0
"""How far apart the processes of a job may get a signal that is sent to all of them."""
PRECAUTION_SECONDS: Final = 1.0
PRECAUTION_SHARE: Final = 0.01
"""Without a sign of a signal, the wait is this share of the run time, up to PRECAUTION_SECONDS."""


class Cause(Enum):
    UNDECIDED = auto()
    LOST = auto()
    """The hold is lost, or its lease was about to expire."""
    TIME_LIMIT = auto()
    STOPPED = auto()
    """The holder has got a stop signal."""
    WARNED = auto()
    """The holder has got SIGUSR1 or SIGUSR2, and the command has exited because of it."""
    OWN_EXIT = auto()


class Notes:
    """What is found out about the command of a job, beside its `Outcome`."""

    def __init__(self) -> None:
        self.orphan_codes: list[int] = []
        """The exit code of each process that has outlived its parent."""
        self.warning = 0
        """The holder's latest SIGUSR1 or SIGUSR2, even if the command has survived it."""
        self.cut_off = ""
        """The work that the command has left in the background (background.py)."""


class Work(NamedTuple):
    """A job or an item of a queue. Unlike with a lock, an interruption must be told from a success and a failure."""

    is_assigned: bool = False
    """It was claimed by its id, as a pod or a batch script does, and not by a loop that takes the next one."""
    requeue_code: int | None = None
    """An exit code beside SAVED with which the command asks to be run again."""
    notes: Notes | None = None
    """Only a job has them."""
    watches_background: bool = False
    """Whether work that the command leaves in the background is stopped, and noted as `Notes.cut_off`."""
    is_batch_script: bool = False
    """If the command catches SIGUSR1 or SIGUSR2, it alone gets the signal, as from Slurm's `--signal=B:`."""
    result: str = ""
    """The path that a merge writes. The merge has failed if one of its leftovers is stopped while it writes there."""


class Facts(NamedTuple):
    """What is known at some time after the command's own process has exited."""

    code: int
    """The exit code, or 128 plus the number of the signal that killed the process."""
    work: Work | None = None
    run_seconds: float = 0.0
    seconds_since_exit: float = 0.0
    stop_signal: int = 0
    """The holder's latest stop signal, or 0."""
    warning_signal: int = 0
    """The holder's latest SIGUSR1 or SIGUSR2, or 0."""
    is_stop_likely: bool = False
    """Around the exit, the command's group has got SIGTERM, or the holder SIGCONT, which Slurm sends before SIGTERM."""
    has_leftovers: bool = False
    """Only looked up for a command that is no work, and has died of a signal."""
    is_lost: bool = False
    is_overdue: bool = False
    is_limit_announced: bool = False
    is_limit_exceeded: bool = False


class Outcome(NamedTuple):
    """How a command has exited."""

    code: int
    stopped_by: int = 0
    """The signal to this process that has interrupted the command, or 0.

    The exit code cannot tell this, because many programs exit with 0 when they are stopped. It is also SIGTERM if the
    command was stopped because its lease was about to expire.
    """


class KilledByWarning(Outcome):
    """SIGUSR1 or SIGUSR2 has killed the command. A script whose `wait` is interrupted can exit with the same code."""


class StoppedByLoss(Outcome):
    """What the command ran under was lost, or its lease may have expired, so the command was terminated."""


class Overdue(Outcome):
    """The command was stopped, or not started, because its lease was about to expire."""


OVERDUE: Final = Overdue(exit_codes.FAILED, signal.SIGTERM)


def cause_of(facts: Facts) -> Cause:
    if facts.is_lost or facts.is_overdue:
        return Cause.LOST
    if facts.is_limit_announced:
        return Cause.TIME_LIMIT
    if facts.stop_signal:
        return Cause.STOPPED
    # With any other exit code, the command has caught the signal, and may have finished its work after a checkpoint.
    warning = facts.warning_signal
    if facts.work and warning and facts.code in (exit_codes.SIGNALLED + warning, SAVED, facts.work.requeue_code):
        return Cause.WARNED
    return Cause.UNDECIDED if facts.seconds_since_exit < patience_seconds(facts) else Cause.OWN_EXIT


def patience_seconds(facts: Facts) -> float:
    """How long after the command's exit the holder waits for a signal of its own."""
    killed_by = facts.code - exit_codes.SIGNALLED
    if facts.work is None:  # the cause then matters only to the leftovers
        return SIGNAL_SPREAD_SECONDS if killed_by in STOPPING and facts.has_leftovers else 0.0
    # These signs are no proof: a script that runs `kill 0` causes them, too.
    if facts.is_stop_likely or killed_by in STOPPING | WARNING:
        return SIGNAL_SPREAD_SECONDS
    # A command that is signalled first and exits at once leaves no sign. Short jobs must not pay for that.
    if facts.work.is_assigned and facts.run_seconds >= PRECAUTION_SECONDS:
        return PRECAUTION_SECONDS
    return min(PRECAUTION_SHARE * facts.run_seconds, PRECAUTION_SECONDS)


def outcome_of(cause: Cause, facts: Facts, *, has_awaited_leftovers: bool) -> Outcome:
    """`facts` are from after the leftovers' exit. With `has_awaited_leftovers`, they were a part of the work."""
    if facts.is_overdue:
        return OVERDUE
    code = facts.code
    if cause is Cause.WARNED:
        stopped_by = facts.stop_signal or facts.warning_signal
    elif cause is Cause.OWN_EXIT and code == exit_codes.OK:
        # Without leftovers, the work had succeeded before any signal. Otherwise the signal has cut them short.
        stopped_by = facts.stop_signal if has_awaited_leftovers else 0
        code = stopped_by and exit_codes.SIGNALLED + stopped_by
    else:
        stopped_by = facts.stop_signal
    if facts.is_lost:
        return StoppedByLoss(exit_codes.FAILED, stopped_by)
    return Outcome(exit_codes.FAILED if facts.is_limit_exceeded else code, stopped_by)
