"""How recipes wait: durations and deadlines, requests that wait, and outages of the cluster.

A wait is one request, which the cluster answers when the condition is true; there is no polling. The request is sent
again when no member could serve it. It also times out and is sent again before the waiter's lease could expire, so that
a waiter learns in time that it has lost its place in a queue.
"""

from functools import partial, wraps
from typing import TYPE_CHECKING, Any, AsyncIterator, Awaitable, Callable, Final, Sequence, TypeVar, cast

from raftkv.client.options import LanTimeout
from raftkv.client.process.clock import monotonic
from raftkv.client.recipes.base.adapter import LeaseHandle
from raftkv.client.recipes.base.operations import ClientOperations, Watching
from raftkv.client.results import WaitResult
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.outcome import about_one_request
from raftkv.client.sansio.requests import SHORT_WAIT_S, Bytes, Until, as_timeout, check_number, has_run_out
from raftkv.common.units import Revision
from raftkv.errors import DeadlineExceeded, InvalidRequest, RaftKVError, Unreachable

if TYPE_CHECKING:
    from raftkv.client.sansio.watch_state import Event

WAIT_S_MAX: Final = 60.0
SAME_OUTAGE_S: Final = 2 * WAIT_S_MAX
"""Failures that follow each other within this time belong to one outage, which gets one line in the log."""
CONFIRM_S: Final = LanTimeout(1.0)
"""How long `check_reachable` waits for an answer. The caller's timeout is over by then."""

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Any])


def check_seconds(seconds: float, what: str) -> None:
    """Raise InvalidRequest unless `seconds` is a positive, finite number, and TypeError for no number."""
    check_number(seconds, what)
    if not 0 < seconds < float("inf"):
        raise InvalidRequest(f"{what} must be a number of seconds above 0, not {seconds!r}")


def check_duration(seconds: float, what: str) -> None:
    """As check_seconds, but 0 is allowed."""
    check_number(seconds, what)
    if not 0 <= seconds < float("inf"):
        raise InvalidRequest(f"{what} must be a number of seconds of 0 or more, not {seconds!r}")


def own_timeout(method: Method) -> Method:
    """Decorate a method so that a call without `timeout` uses the object's `self._timeout`.

    A default value of None could not be told from an explicit `timeout=None`, which means no limit. `acquire(True)`, as
    written for a threading.Lock, counts as a call without `timeout`. With `blocking=False`, the object's timeout is not
    used.
    """

    @wraps(method)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        timeout = args[0] if args else kwargs.pop("timeout", True)
        if timeout is True:
            timeout = self._timeout if kwargs.get("blocking", True) else None
        return method(self, timeout, *args[1:], **kwargs)

    return cast(Method, call)


class OutageLog:
    """Logs one warning for each outage that a call goes through. `text` says what the call is still trying to do."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._failed_at = float("-inf")

    def on_failure(self, error: RaftKVError) -> None:
        if monotonic() - self._failed_at > SAME_OUTAGE_S:
            warn("%s: %s: %s", self._text, error.code, about_one_request(error.message))
        self._failed_at = monotonic()


class Deadline:
    """The time at which a `timeout` in seconds, counted from now, is over. With None it never is."""

    __slots__ = ("_ends_at", "log", "timeout_s")

    def __init__(self, timeout: float | None) -> None:
        timeout = as_timeout(timeout)
        self.timeout_s = timeout
        self._ends_at = float("inf") if timeout is None else monotonic() + timeout
        self.log: OutageLog | None = None
        """Shared by all steps of the call that has this deadline. `through_outages` sets it."""

    @property
    def remaining_s(self) -> float:
        return max(0.0, self._ends_at - monotonic())

    @property
    def is_short(self) -> bool:
        """Whether a wait can reach this deadline before a healthy member has answered, and so has to look once more."""
        return self.timeout_s is not None and self.timeout_s < SHORT_WAIT_S

    @property
    def has_passed(self) -> bool:
        return monotonic() >= self._ends_at

    def at_most(self, seconds: float) -> "Deadline":
        """A deadline `seconds` from now, or at the time of this deadline if that is earlier."""
        earlier = Deadline(min(self.remaining_s, seconds))
        earlier.log = self.log
        return earlier


async def revisions_until(watch: Watching, deadline: Deadline) -> "AsyncIterator[Sequence[Event]]":
    """Yield the events of one revision after the other, until the deadline passes or the watch is closed."""
    if deadline.remaining_s == float("inf"):
        async for batch in watch.batches():
            yield batch.events
        return
    while not deadline.has_passed and (first := await watch.poll(deadline.remaining_s)) is not None:
        events = [first]
        # A revision arrives in full, so its other events need no wait.
        while watch.next_revision == first.revision:
            events.append(await anext(aiter(watch)))
        yield events


async def wait_keys(
    kv: ClientOperations,
    keys: Sequence[Bytes],
    *,
    deadline: Deadline,
    until: Until,
    any: bool = False,
    after: Revision = 0,
    lease: LeaseHandle | None = None,
) -> WaitResult | None:
    """Call `wait_for` until its condition holds, and return its result. Returns None if the deadline passes first.

    Raises LockLost if `lease` is lost meanwhile. If an outage lasts until the deadline, its error is raised, because it
    is then unknown whether the condition holds.
    """
    is_in_doubt = False

    async def wait(wait_s: float) -> WaitResult:
        nonlocal is_in_doubt
        try:
            return await kv._wait_for(keys, until=until, any=any, after=after, timeout=wait_s)
        except RaftKVError as error:
            is_in_doubt = not has_run_out(error)
            raise

    found = await repeat_wait(wait, deadline, lease)
    if found is None and is_in_doubt:  # the outage may be over, and another member may have served the rest of the wait
        await check_reachable(kv, partial(kv.get_kv, keys[0]))
    return found


async def check_reachable(kv: ClientOperations, read: Callable[..., Awaitable[object]]) -> None:
    """Raise Unreachable or NoQuorum unless the cluster soon answers `read(timeout=)`. A refusal is an answer."""
    try:
        await read(timeout=min(CONFIRM_S, kv._timeout_s))
    except (DeadlineExceeded, Unreachable) as error:
        text = f"the cluster was away when the time to wait was over: {error.message}"
        raise Unreachable(text, details=error.details) from error
    except RaftKVError as error:
        if error.retryable:
            raise


async def repeat_wait(wait: Callable[[float], Awaitable[T]], deadline: Deadline, lease: LeaseHandle | None) -> T | None:
    """The loop of `wait_keys`, for any request that waits. `wait` sends the request with a timeout in seconds."""
    while not deadline.has_passed:
        wait_s = min(deadline.remaining_s, WAIT_S_MAX)
        if lease is not None:
            lease.check()
            wait_s = min(wait_s, lease.valid_for)
        if wait_s <= 0:
            continue
        try:
            return await wait(wait_s)
        except RaftKVError as error:
            if not error.retryable:
                raise
            # DeadlineExceeded is also the result of a wait whose condition does not hold yet.
            if deadline.log is not None and not isinstance(error, DeadlineExceeded) and not deadline.has_passed:
                deadline.log.on_failure(error)
    if lease is not None and not lease.is_own and lease.lost.is_set():
        lease.check()  # the caller has to learn that its lease is lost, not only that the time is over
    return None
