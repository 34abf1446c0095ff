"""How many requests may be in progress on a member.

What has just arrived is counted, so a limit is never exceeded. A group is refused whole. A client that sends more at
once than the limit still gets its requests through, because it repeats each of them after a time of its own.
"""

from raftkv.common.limits import Limits
from raftkv.errors import Overloaded


def refusal_of_writes(limits: Limits, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if `commands` writes of `size_bytes` must not be in progress at once."""
    if commands > limits.pending_writes_max:
        return _overloaded("pending_writes_max", limits.pending_writes_max)
    if size_bytes > limits.pending_writes_bytes_max:
        return _overloaded("pending_writes_bytes_max", limits.pending_writes_bytes_max)
    return None


def refusal_of_reads(limits: Limits, commands: int) -> Overloaded | None:
    """The error if `commands` reads must not be in progress at once."""
    return _overloaded("pending_reads_max", limits.pending_reads_max) if commands > limits.pending_reads_max else None


def _overloaded(name: str, limit: int) -> Overloaded:
    return Overloaded(f"too many requests are in progress on this member ({name} is {limit}): try again later")
