"""Decides how the claim of a job or an item ends, from what has happened in its `with` block. There is no I/O here.

The first row that applies counts. A claim that the program has ended itself, as with `ack`, does not get here.

| the work | ending | a job | an item |
|---|---|---|---|
| was left by `stoppable` | STOPPED | is given back | is given back |
| was interrupted, as by Ctrl-C or a cancellation | INTERRUPTED | is given back | uses an attempt |
| has seen the stop of `Jobs.work` | STOPPED | is given back | (`work` runs only jobs) |
| has seen `lost`, and was refused by its guard or `check` | SAW_LOSS | is given back | is given back |
| has raised another error | FAILED | uses an attempt | uses an attempt |
| has returned after it saw `lost` | SAW_LOSS | is given back, and raises | is given back, and raises |
| has returned, but its `stoppable` block was stopped | STOPPED | is given back | is given back |
| has returned | DONE | succeeds | is acknowledged |

To be given back is to be queued again without using an attempt. A job with one attempt fails instead, unless it has
saved (jobs/model/verdict.py). After an interruption, the claim's block does not wait through an outage, because the
program has to exit. `sys.exit(0)` counts as a return.

Only a claim that the cluster still has can be given back, as after an outage of the whole cluster. Work that lets its
lease really expire has used its attempt, so it cannot repeat forever.
"""

from enum import Enum, auto

from raftkv.client.recipes.base.open_block import is_stop
from raftkv.client.recipes.base.reports import is_interrupt, is_success
from raftkv.errors import FencingTokenStale, LockLost


class Ending(Enum):
    DONE = auto()
    FAILED = auto()
    STOPPED = auto()
    INTERRUPTED = auto()
    SAW_LOSS = auto()


def ending_of(error: BaseException | None, *, saw_stop: bool, saw_loss: bool, is_unfinished: bool) -> Ending:
    """Apply the table above. `error` is what the work has raised, or None if it has returned."""
    if is_stop(error):
        return Ending.STOPPED
    if is_interrupt(error):
        return Ending.INTERRUPTED
    if saw_stop:
        return Ending.STOPPED
    if not (is_success(error) or (saw_loss and _is_loss(error))):
        return Ending.FAILED
    # A lease that may have expired can still exist after an outage, so the cluster would accept a success.
    if saw_loss:
        return Ending.SAW_LOSS
    return Ending.STOPPED if is_unfinished else Ending.DONE


def _is_loss(error: BaseException | None) -> bool:
    """Whether the error only reports a loss, or is a task group's collection of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_loss, error.exceptions))
    return isinstance(error, (FencingTokenStale, LockLost))
