"""Recognizes the transaction that forcibly takes a lock from its holder, so that members can audit it.

A normal release deletes the same key. A forced break has one more comparison: that the key has a lease. Older members
and etcd treat it as an ordinary transaction.
"""

from raftkv.wire.commands import COMPARE_CREATE, COMPARE_LEASE, DELETE_RANGE, EQUAL, NOT_EQUAL, Command


def broken_hold(txn: Command) -> tuple[bytes, int] | None:
    """The key and the fencing token if a valid TXN is such a break; otherwise None."""
    compares = txn[2]
    if len(compares) != 2 or compares[1][1] != COMPARE_LEASE or not txn[3]:
        return None
    key, token = compares[0][2:4]
    if compares != [[EQUAL, COMPARE_CREATE, key, token, b""], [NOT_EQUAL, COMPARE_LEASE, key, 0, b""]]:
        return None
    # Check the last operation only: the client's etcd engine puts a key of its own before the deletion.
    return (key, token) if txn[3][-1][:4] == [DELETE_RANGE, 0, key, b""] else None
