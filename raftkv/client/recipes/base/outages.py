"""The one rule for all that wait for something or hold it, when the cluster is away or full.

- Whoever waits goes on through any outage until its own timeout, once the cluster was reached: `through_outages`.
- Whoever holds something repeats a report or a release for as long as it still holds it: `while_valid`.

Recipes apply the rule themselves, so the command line and the adapters need no loops of their own.
"""

from typing import Awaitable, Callable, Final, Protocol, TypeVar

from raftkv.client.process import clock
from raftkv.client.recipes.base.adapter import ClientOperations, is_blocking
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.errors import NoSpace, RaftKVError, SessionExpired

PAUSE_S: Final = 1.0
"""Between two attempts. An attempt without an answer has already taken the client's timeout."""

T = TypeVar("T")


class Valid(Protocol):
    """A lease, or something that is held on one."""

    @property
    def valid_for(self) -> float: ...


def is_temporary(error: RaftKVError) -> bool:
    """Whether a request has failed only because the cluster is away or full, so that a later one can succeed."""
    return error.retryable or isinstance(error, (NoSpace, SessionExpired))


async def pause(kv: ClientOperations, seconds: float) -> None:
    """Sleep as this client does: a blocking one blocks its thread."""
    if is_blocking(kv):
        clock.sleep(seconds)
    else:
        await clock.sleep_async(seconds)


async def through_outages(
    kv: ClientOperations, deadline: Deadline, what: str, attempt: Callable[[], Awaitable[T]]
) -> T:
    """Return what `attempt` returns, and repeat it after temporary errors. Raises the last one at the deadline.

    `attempt` must be safe to repeat although its last write may have happened. `what` is waited for, for the log.
    """
    is_logged = False
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            # A cluster that has never answered may be a wrong address, and waiting would hide that.
            if not (is_temporary(error) and kv._was_reached) or deadline.has_passed:
                raise
            if not is_logged:
                _warn("still waiting for %s: %s: %s", what, error.code, error.message)
                is_logged = True
            await pause(kv, min(PAUSE_S, deadline.remaining_s))
            if deadline.has_passed:
                raise


async def while_valid(kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Return what `attempt` returns, and repeat it after temporary errors. Raises the last one when `held` has ended.

    `attempt` must be safe to repeat although its last write may have happened. `what` it does, for the log.
    """
    is_logged = False
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            if not is_temporary(error) or held.valid_for <= 0:
                raise
            if not is_logged:
                _warn("still trying to %s: %s: %s", what, error.code, error.message)
                is_logged = True
            await pause(kv, min(PAUSE_S, held.valid_for))


def _warn(text: str, *values: object) -> None:
    import logging  # only now, because the command line would have to wait for it

    logging.getLogger("raftkv.client").warning(text, *values)
