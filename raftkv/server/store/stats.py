"""The store's counters. They are only reported as metrics, and never affect the store's behavior."""

from dataclasses import dataclass


@dataclass(slots=True)
class StoreStats:
    """What a member's stores have done since it started.

    All members count the same writes, but each counts only its own reads.
    """

    puts: int = 0
    deletes: int = 0
    txns: int = 0
    ranges: int = 0  # Counts range reads and reads of single keys, but not reads inside transactions.
    leases_granted: int = 0
    leases_revoked: int = 0  # Expired leases count as revoked too.
    leases_expired: int = 0
