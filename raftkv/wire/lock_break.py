"""The transaction that takes a lock from its holder, in a form by which members recognize it for the audit trail.

A holder's own release deletes the same key. A break differs by one more comparison, that the key has a lease. To older
members and to etcd it is an ordinary transaction.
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
    # The client's engine for etcd puts a key of its own before the deletion.
    return (key, token) if txn[3][-1][:4] == [DELETE_RANGE, 0, key, b""] else None
