"""A `Hold`: all that `stoppable` knows about a claim, a lock, a grant or a lease. Each recipe describes its own."""

from typing import Callable, NamedTuple, Protocol


class Claim(Protocol):
    @property
    def held(self) -> bool: ...


class Work(NamedTuple):
    """The part of a hold that only jobs and items have: the end of their claim reports an outcome (ending.py)."""

    claim: Claim
    set_unfinished: Callable[[bool], None]
    """Tells the claim whether its `stoppable` block was stopped, so that a normal exit is no success."""


class Hold(NamedTuple):
    """Something that the work of a `stoppable` block needs."""

    what: str
    """Its name in messages."""
    is_lost: Callable[[], bool]
    """A result of True counts as the holder having seen the loss. A release by the holder is no loss."""
    is_preempted: Callable[[], bool] = lambda: False
    """Whether it will be taken away soon, so that the work should save now."""
    work: Work | None = None


def hold_of(held: object) -> Hold:
    """Describe an argument of `stoppable`. Raises NotHeld, and TypeError for an object of another kind."""
    if hasattr(held, "_as_hold"):  # a claim, a grant, a lock or the like, of either client
        describe: Callable[[], Hold] = held._as_hold
        return describe()
    # What remains is a kept lease, or an object of the program that resembles one.
    if not (hasattr(held, "lost") and hasattr(held, "valid_for")):
        raise TypeError(f"write stoppable(claim, lock, ..., save=function): {held!r} is nothing that is held")
    hold = Hold("the lease", lambda: held.valid_for <= 0)
    return hold._replace(is_preempted=held.preempted.is_set) if hasattr(held, "preempted") else hold
