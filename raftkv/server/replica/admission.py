"""Limits on a member's requests in progress, on the cost of a write, and on RESERVED writes (over the storage quota).

The counts include the requests that have just arrived, so a limit is never exceeded. A batch of requests is refused
whole. A client whose batch alone exceeds the limit still succeeds, because it retries each request after a different
delay, and so in smaller batches.
"""

from typing import Final, Sequence

from raftkv.common.limits import Limits
from raftkv.errors import NoSpace, Overloaded
from raftkv.server.replica.large_appends import refusals_of_appends
from raftkv.server.replica.large_rewrites import refusals_of_rewrites
from raftkv.server.replica.repeated_scans import refusals_of_scans
from raftkv.server.replica.write_queue import WriteQueue
from raftkv.server.store.store import Store
from raftkv.server.store.tally import is_over_share, share_text
from raftkv.wire.commands import APPEND, GUARDED, RESERVED, TXN, Answer, Command

RESERVE_PERCENT: Final = 10
"""Headroom for writes that must succeed even at the quota (RESERVED), such as a job's result or a lock's key.

They may exceed the quota of the store or of a role by this percentage. The same percentage of `leases_max` is also
kept free for them.
"""


def refusal_of_writes(limits: Limits, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if `commands` writes with a total of `size_bytes` would exceed the limits on pending writes."""
    if commands > limits.pending_writes_max:
        return _overloaded("pending_writes_max", limits.pending_writes_max)
    if size_bytes > limits.pending_writes_bytes_max:
        return _overloaded("pending_writes_bytes_max", limits.pending_writes_bytes_max)
    return None


def refusal_of_user(limits: Limits, queue: WriteQueue, user: str, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if this user has too many of the pending writes. `commands` and `size_bytes` count all users."""
    own, limit = queue.commands_by_user.of(user), limits.pending_writes_max
    what, name = "queued writes", "pending_writes_max"
    if not is_over_share(own, limit - commands):
        own, limit = queue.bytes_by_user.of(user), limits.pending_writes_bytes_max
        what, name = "bytes of queued writes", "pending_writes_bytes_max"
        if not is_over_share(own, limit - size_bytes):
            return None
    text = share_text(f"user {user!r}", own, what, name, limit)
    return Overloaded(f"{text}: try again later", details={"user": user})


def refusal_of_reads(limits: Limits, commands: int) -> Overloaded | None:
    """The error if `commands` reads would exceed the limit on pending reads."""
    return _overloaded("pending_reads_max", limits.pending_reads_max) if commands > limits.pending_reads_max else None


def refusal_of_reserved(limits: Limits, used_bytes: int) -> NoSpace | None:
    """The error for a RESERVED write if the store is more than RESERVE_PERCENT over its quota, else None.

    RESERVED writes are those that are allowed to exceed the quota.
    """
    # The quota check does not see applied writes that are not on disk yet, up to `overlay_bytes_max`. Ordinary writes
    # can therefore overshoot the quota by that much, so the limit for RESERVED writes is raised by the same amount.
    bytes_max = limits.quota_bytes * (100 + RESERVE_PERCENT) // 100 + limits.overlay_bytes_max
    if used_bytes <= bytes_max:
        return None
    return NoSpace(
        f"the store has {used_bytes} bytes, and the quota with its reserve is {bytes_max}: delete keys "
        "or raise quota_bytes; `raftkv doctor --usage` shows what uses the space"
    )


def refusals_by_cost(store: Store, commands: Sequence[Command], operations: set[int]) -> dict[int, Answer]:
    """The failures of those valid writes that the stored data makes too expensive, by their position in `commands`.

    `operations` has the operation of each command. The store must be readable.
    """
    refusals: dict[int, Answer] = {}
    if not operations.isdisjoint((TXN, GUARDED, RESERVED)):
        refusals |= refusals_of_rewrites(store, commands)
        refusals |= refusals_of_scans(store, commands)
    if not operations.isdisjoint((APPEND, GUARDED)):
        refusals |= refusals_of_appends(store, commands)
    return refusals


def _overloaded(name: str, limit: int) -> Overloaded:
    return Overloaded(f"too many requests are in progress on this member ({name} is {limit}): try again later")
