"""How a participant of a training job first reaches the cluster, and how it explains a loss of contact.

torchrun, the init method, RaftKVStore, the proxy and the lighthouse all use these functions.
"""

from typing import TYPE_CHECKING, Awaitable, Callable, Final, TypeVar

from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S, is_temporary
from raftkv.client.recipes.base.waiting import Deadline
from raftkv.client.sansio.debug_log import warn
from raftkv.errors import ClusterMismatch, RaftKVError, Unreachable

if TYPE_CHECKING:
    from raftkv.client.kept_lease import AsyncKeptLease

START_S: Final = 600.0
"""How long a participant without a timeout of its own waits at its start. It equals the default `join_timeout`."""
FIRST_REPORT_S: Final = 5.0
REPORT_EVERY_S: Final = 30.0

T = TypeVar("T")


async def when_available(
    kv: ClientOperations,
    deadline: Deadline,
    title: str,
    key: bytes,
    enter: Callable[[], Awaitable[T]],
    log: Callable[[str], None] = warn,
) -> T:
    """Return the result of `enter`, and repeat it until the deadline while the cluster is unavailable or full.

    Unlike `through_outages`, this also waits for a cluster that has never answered, because a replacement machine can
    start during an outage. A mistyped address looks the same, so the cause is logged after FIRST_REPORT_S. `key` is any
    key that the participant may read. Raises a refusal at once, and the last error at the deadline.
    """
    report, probe_s, must_probe = Deadline(0), FIRST_REPORT_S, not kv._was_reached
    while True:
        try:
            if must_probe:  # `enter` would take the client's whole timeout to fail
                await kv.get_kv(key, timeout=min(probe_s, kv._timeout_s, max(deadline.remaining_s, PAUSE_S)))
                must_probe = False
            return await enter()
        except RaftKVError as error:
            if not is_temporary(error) or deadline.has_passed:
                raise
            if report.has_passed:
                cause = f"{error.code}: {error.message}"
                log(f"{title}: waiting for the cluster for up to {deadline.remaining_s:.0f} s: {cause}")
                report = Deadline(REPORT_EVERY_S)
        probe_s = kv._timeout_s  # a slow link may need more time than the first probe had
        await runtime_of(kv).sleep(min(PAUSE_S, deadline.remaining_s))


def why_lost(lease: "AsyncKeptLease") -> RaftKVError:
    """Return the error that explains a lost lease: the cluster's refusal to renew it, or else Unreachable."""
    error = lease._entered().error
    # One ClusterMismatch does not prove that the cluster was replaced; the participant's next request decides that.
    if error is not None and not (is_temporary(error) or isinstance(error, ClusterMismatch)):
        return error
    cause = "" if error is None else f": {error.message}"
    return Unreachable(f"no heartbeat has reached the cluster for {lease.ttl:g} s{cause}")
