"""The one rule for all that wait for something or hold it, when the cluster is away or full.

- A waiter goes on through any outage until its own timeout, once the cluster was reached: `through_outages`.
- A holder repeats a report or a release for as long as its hold is valid: `while_valid`.
- A caller that cannot wait for that, because it is interrupted or its timeout is over, leaves the repetitions to a task
  or thread in the background: `release`.

Recipes apply the rule themselves, so the command line and the adapters need no loops of their own.
"""

from contextlib import suppress
from typing import Awaitable, Callable, Final, Protocol, TypeVar

from raftkv.client.process import clock
from raftkv.client.recipes.base.adapter import ClientOperations, is_blocking, start
from raftkv.client.recipes.base.waiting import Deadline, OutageLog
from raftkv.errors import (
    NoSpace,
    OutcomeUnknown,
    RaftKVError,
    SessionExpired,
    SessionWindow,
    TooManyLeases,
    TooManySessions,
)

PAUSE_S: Final = 1.0
"""Between two attempts. An attempt without an answer has already taken the client's timeout."""

_FULL: Final = (NoSpace, TooManyLeases, TooManySessions)
_UNANSWERED: Final = (OutcomeUnknown, SessionExpired, SessionWindow)

T = TypeVar("T")


class Valid(Protocol):
    """A lease, or something that is held on one."""

    @property
    def valid_for(self) -> float: ...


class Expiring:
    """What is valid for so many seconds from now, such as a lease that is not renewed any more."""

    def __init__(self, seconds: float) -> None:
        self._deadline = Deadline(seconds)

    @property
    def valid_for(self) -> float:
        return self._deadline.remaining_s


def is_temporary(error: RaftKVError) -> bool:
    """Whether a request has failed only because the cluster is away or full, so that a later one can succeed."""
    return error.retryable or isinstance(error, _FULL + _UNANSWERED)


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
    deadline.log = deadline.log or OutageLog(f"still waiting for {what}")
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            await wait_out(kv, deadline, what, error)


async def wait_out(kv: ClientOperations, deadline: Deadline, what: str, error: RaftKVError) -> None:
    """Pause before the next attempt of a waiter, or raise the error. For loops that `through_outages` cannot run."""
    # A cluster that has never answered may be a wrong address, and waiting would hide that.
    if not (is_temporary(error) and kv._was_reached) or deadline.has_passed:
        raise error
    deadline.log = deadline.log or OutageLog(f"still waiting for {what}")
    deadline.log.on_failure(error)
    await pause(kv, min(PAUSE_S, deadline.remaining_s))
    if deadline.has_passed:
        raise error


async def while_valid(kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Return what `attempt` returns, and repeat it after temporary errors. Raises the last one when `held` has ended.

    `attempt` must be safe to repeat although its last write may have happened. `what` it does, for the log.
    """
    log = OutageLog(f"still trying to {what}")
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            if not is_temporary(error) or held.valid_for <= 0:
                raise
            log.on_failure(error)
            await pause(kv, min(PAUSE_S, held.valid_for))


async def release(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[T]], *, waits: bool
) -> T:
    """As `while_valid`, for a request that frees something and must not be forgotten when its caller goes on.

    Unless the caller `waits`, it makes one attempt and gets its error. The repetitions then go on in the background.
    So they do when the caller is interrupted meanwhile.
    """
    try:
        return await (while_valid(kv, held, what, attempt) if waits else attempt())
    except RaftKVError as error:
        if is_temporary(error):
            repeat_in_background(kv, held, what, attempt)
        raise
    except GeneratorExit:
        raise  # the event loop has ended
    except BaseException:
        repeat_in_background(kv, held, what, attempt)
        raise


def repeat_in_background(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[object]]
) -> None:
    """Run `while_valid` in a task or thread, which ends with the client at the latest."""

    async def repeat() -> None:
        with suppress(RaftKVError):  # what is held ends with its lease
            await while_valid(kv, held, what, attempt)

    if held.valid_for > 0:
        start(kv, repeat(), "raftkv-release")
