"""How recipes behave while the cluster is unavailable or full. All recipes follow the same three rules.

- Once the client has reached the cluster, a waiter retries until its own timeout: `through_outages`.
- A holder retries a report or a release for as long as its hold is valid: `while_valid`.
- A caller that cannot wait, because it was interrupted or its timeout is over, leaves the retries to a task or thread
  in the background: `release`.

Recipes apply these rules themselves, so the command line and the adapters need no retry loops.
"""

from contextlib import suppress
from typing import Awaitable, Callable, Final, Protocol, TypeVar

from raftkv.client.options import LanTimeout
from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.waiting import Deadline, OutageLog
from raftkv.client.sansio.outcome import mark_uncertain
from raftkv.client.sansio.retry import REPLACED
from raftkv.errors import (
    ClientClosed,
    ClusterMismatch,
    NoSpace,
    OutcomeUnknown,
    RaftKVError,
    SessionExpired,
    SessionWindow,
    TooManyLeases,
    TooManySessions,
)

PAUSE_S: Final = 1.0
"""The pause between two attempts. An attempt without an answer has already taken the client's timeout."""

_PROBES: Final = 3
_PROBE_S: Final = LanTimeout(2.0)
_FULL: Final = (NoSpace, TooManyLeases, TooManySessions)
_UNANSWERED: Final = (OutcomeUnknown, SessionExpired, SessionWindow)

T = TypeVar("T")


class Valid(Protocol):
    """A lease, or something that is held on one."""

    @property
    def valid_for(self) -> float: ...


class Expiring:
    """A `Valid` that expires after a fixed number of seconds, like a lease that is no longer renewed."""

    def __init__(self, seconds: float) -> None:
        self._deadline = Deadline(seconds)

    @property
    def valid_for(self) -> float:
        return self._deadline.remaining_s


def is_temporary(error: RaftKVError) -> bool:
    """Whether a request has failed only because the cluster is unavailable or full, so that a retry can succeed."""
    return error.retryable or isinstance(error, _FULL + _UNANSWERED)


async def raise_if_replaced(kv: ClientOperations, error: RaftKVError) -> None:
    """Raise `error` if it shows that another cluster has replaced the client's own, as after a restore.

    A loop that retries even refusals must call this, because a client never changes its cluster. One ClusterMismatch
    does not prove it: the call may have met a stray endpoint, also behind a load balancer. So further calls must agree.
    """
    if not isinstance(error, ClusterMismatch):
        return
    for _ in range(_PROBES):
        try:
            await kv.ping(timeout=_PROBE_S)
            return
        except RaftKVError as again:
            if not again.details.get(REPLACED):
                return
    raise error


async def through_outages(
    kv: ClientOperations, deadline: Deadline, what: str, attempt: Callable[[], Awaitable[T]]
) -> T:
    """Call `attempt` and return its result. Retry after temporary errors, and raise the last one at the deadline.

    `attempt` must be safe to repeat even if its last write took effect. `what` names the thing that the caller waits
    for, for the log.
    """
    deadline.log = deadline.log or OutageLog(f"still waiting for {what}")
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            await pause_or_raise(kv, deadline, what, error)


async def pause_or_raise(kv: ClientOperations, deadline: Deadline, what: str, error: RaftKVError) -> None:
    """Pause before a waiter's next attempt, or raise `error` if there should be no further attempt.

    This is the step of `through_outages`, for loops that do not fit that function.
    """
    # If the cluster has never answered, the address may be wrong, and waiting would hide that.
    if not (is_temporary(error) and kv._was_reached) or deadline.has_passed:
        raise error
    deadline.log = deadline.log or OutageLog(f"still waiting for {what}")
    deadline.log.on_failure(error)
    await runtime_of(kv).sleep(min(PAUSE_S, deadline.remaining_s))
    if deadline.has_passed:
        raise error


def as_one_write(attempt: Callable[[], Awaitable[T]]) -> Callable[[], Awaitable[T]]:
    """Wrap the attempts of a write, so that an error has `may_have_happened` if that of an earlier attempt had."""
    is_uncertain = False

    async def wrapped() -> T:
        nonlocal is_uncertain
        try:
            return await attempt()
        except RaftKVError as error:
            # Any other error is the cluster's answer, and the attempt has looked for its earlier writes.
            if is_temporary(error) or isinstance(error, ClientClosed):
                is_uncertain |= error.may_have_happened
                if is_uncertain:
                    mark_uncertain(error)
            raise

    return wrapped


async def while_valid(kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[T]]) -> T:
    """Call `attempt` and return its result. Retry after temporary errors, and raise the last one when `held` expires.

    `attempt` must be safe to repeat even if its last write took effect. `what` describes the action for the log.
    """
    log, attempt = OutageLog(f"still trying to {what}"), as_one_write(attempt)
    while True:
        try:
            return await attempt()
        except RaftKVError as error:
            if not is_temporary(error) or held.valid_for <= 0:
                raise
            log.on_failure(error)
            await runtime_of(kv).sleep(min(PAUSE_S, held.valid_for))


async def release(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[T]], *, waits: bool
) -> T:
    """Like `while_valid`, for a request that frees something and must be completed even if its caller moves on.

    Without `waits`, the caller makes one attempt and gets its error, and the retries continue in the background. They
    also continue there if the caller is interrupted.
    """
    try:
        return await (while_valid(kv, held, what, attempt) if waits else attempt())
    except RaftKVError as error:
        if is_temporary(error):
            repeat_in_background(kv, held, what, attempt)
        raise
    except GeneratorExit:
        raise  # the event loop is closed
    except BaseException:
        repeat_in_background(kv, held, what, attempt)
        raise


def repeat_in_background(
    kv: ClientOperations, held: Valid, what: str, attempt: Callable[[], Awaitable[object]]
) -> None:
    """Run `while_valid` in a task or thread, which stops with the client at the latest."""

    async def repeat() -> None:
        with suppress(RaftKVError):  # if all attempts fail, the expiry of the lease frees what is held
            await while_valid(kv, held, what, attempt)

    if held.valid_for > 0:
        runtime_of(kv).spawn(repeat(), "raftkv-release")
