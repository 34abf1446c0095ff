"""Counters for metrics. No decision depends on them."""

from dataclasses import dataclass


@dataclass(slots=True)
class StoreStats:
    """What a member's stores have done since it started.

    All members count the same writes, but each counts only its own reads.
    """

    puts: int = 0
    deletes: int = 0
    txns: int = 0
    ranges: int = 0  # including reads of single keys, but not ranges inside transactions
    leases_granted: int = 0
    leases_revoked: int = 0  # including those that expired
    leases_expired: int = 0
