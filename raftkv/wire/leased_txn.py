"""LEASED_TXN: a transaction that grants the lease of its put, in one request.

The command itself is never logged. The leader logs a LEASE_GRANT and the transaction together
(server/replica/leased_txns.py).
"""

from raftkv.errors import LeaseNotFound
from raftkv.wire import builders
from raftkv.wire.commands import FAILED, GUARDED, OK, PUT, Answer, Command, unwrap
from raftkv.wire.layouts import Failure, GuardedCommand, LeasedTxnCommand, PutCommand, TxnCommand, view


def put_of(command: Command) -> PutCommand:
    """The only put of a valid LEASED_TXN."""
    (put,) = [operation for operation in TxnCommand(*unwrap(command)).success if operation[0] == PUT]
    return PutCommand(*put)


def with_lease(command: Command, lease_id: int) -> Command:
    """A copy of a valid LEASED_TXN that grants this id instead."""
    leased, txn = LeasedTxnCommand(*command), TxnCommand(*unwrap(command))
    put: Command = list(put_of(command)._replace(lease=lease_id))
    inner = builders.txn(txn.compares, [put if each[0] == PUT else each for each in txn.success], txn.failure)
    if leased.inner[0] == GUARDED:
        inner = list(GuardedCommand(*leased.inner)._replace(inner=inner))
    return list(leased._replace(inner=inner))


def split(command: Command, lease_id: int) -> tuple[Command, Command]:
    """The grant and the write to log, given the lease of the put. The write gets the session's sequence number."""
    _, sequence, ttl_ms, inner = command  # LeasedTxnCommand
    return builders.lease_grant(ttl_ms, lease=lease_id), [inner[0], sequence, *inner[2:]]


def joined_answer(command: Command, granted: Answer | None, written: Answer, ttl_ms_min: int) -> Answer:
    """The answer to a LEASED_TXN, from those to its parts. `granted` is None if no grant was tried."""
    if written[0] == OK:
        return [*written, max(LeasedTxnCommand(*command).ttl_ms, ttl_ms_min)]
    # A refused grant matters only if the transaction has reached its put.
    if granted is not None and granted[0] == FAILED and view(Failure, written).code == LeaseNotFound.code:
        return granted
    return written
