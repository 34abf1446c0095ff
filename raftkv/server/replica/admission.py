"""How many requests may be in progress on a member, and how far writes that end work may exceed the quota.

What has just arrived is counted, so a limit is never exceeded. A group is refused whole. A client that sends more at
once than the limit still gets its requests through, because it repeats each of them after a time of its own.
"""

from typing import Final

from raftkv.common.limits import Limits
from raftkv.errors import NoSpace, Overloaded
from raftkv.server.replica.write_queue import WriteQueue
from raftkv.server.store.tally import is_over_share, share_text

RESERVE_PERCENT: Final = 10
"""For RESERVED: on top of the quota of the store or of a role, and at the end of `leases_max`."""


def refusal_of_writes(limits: Limits, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if `commands` writes of `size_bytes` must not be in progress at once."""
    if commands > limits.pending_writes_max:
        return _overloaded("pending_writes_max", limits.pending_writes_max)
    if size_bytes > limits.pending_writes_bytes_max:
        return _overloaded("pending_writes_bytes_max", limits.pending_writes_bytes_max)
    return None


def refusal_of_user(limits: Limits, queue: WriteQueue, user: str, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if the user has its share of the writes in progress, which would be `commands` of `size_bytes`."""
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
    """The error if `commands` reads must not be in progress at once."""
    return _overloaded("pending_reads_max", limits.pending_reads_max) if commands > limits.pending_reads_max else None


def refusal_of_reserved(limits: Limits, used_bytes: int) -> NoSpace | None:
    """The error for RESERVED if a store of this size has used up the reserve above its quota."""
    # Other writes exceed the quota, too: a store counts them only when it has committed them.
    bytes_max = limits.quota_bytes * (100 + RESERVE_PERCENT) // 100 + limits.overlay_bytes_max
    if used_bytes <= bytes_max:
        return None
    return NoSpace(
        f"the store has {used_bytes} bytes, and the quota with its reserve is {bytes_max}: delete keys "
        "or raise quota_bytes; `raftkv doctor --usage` shows what uses the space"
    )


def _overloaded(name: str, limit: int) -> Overloaded:
    return Overloaded(f"too many requests are in progress on this member ({name} is {limit}): try again later")
