"""Recognizes the transaction that forcibly takes a lock from its holder, so that members can audit it.

A normal release deletes the same key. A forced break has one more comparison: that the key has a lease. etcd treats it
as an ordinary transaction.
"""

from raftkv.wire.commands import COMPARE_CREATE, COMPARE_LEASE, DELETE_RANGE, EQUAL, NOT_EQUAL, Command


def broken_hold(txn: Command) -> tuple[bytes, int] | None:
    """The lock's key and fencing token if this valid TXN forcibly takes a lock from its holder; otherwise None."""
    compares = txn[2]
    if len(compares) != 2 or compares[1][1] != COMPARE_LEASE or not txn[3]:
        return None
    key, token = compares[0][2:4]
    if compares != [[EQUAL, COMPARE_CREATE, key, token, b""], [NOT_EQUAL, COMPARE_LEASE, key, 0, b""]]:
        return None
    # Check only the last operation. Over etcd's protocol, raftkv's client inserts a bookkeeping write before it.
    return (key, token) if txn[3][-1][:4] == [DELETE_RANGE, 0, key, b""] else None
