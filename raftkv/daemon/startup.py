"""Reconciles log and store after a restart. Does no I/O of its own, so that the simulator uses the same code.

Usually the store is behind the log, and the missing entries are applied again. The store can be ahead of the log only
if the process ended after a received snapshot was installed, but before the log recorded it. Then the log continues
from the snapshot.
"""

import logging
from typing import Final

from raftkv.errors import Corruption
from raftkv.raft.config import SavedState
from raftkv.raft.configurations import decode_configuration
from raftkv.raft.messages import Configuration, SnapshotMeta
from raftkv.repairs import REPLACE_MEMBER
from raftkv.store.store import Store
from raftkv.units import Index, Term
from raftkv.wal.recovery import Recovered
from raftkv.wal.wal import Wal

log = logging.getLogger("raftkv")

# Of a member that has neither its store nor the entry of its configuration: it votes, but it cannot count votes.
UNKNOWN: Final = Configuration(frozenset())


def reconcile(
    wal: Wal, recovered: Recovered, store: Store, initial: Configuration, *, can_repair: bool = False
) -> SavedState:
    """The state from which the consensus core starts. It is durable on return.

    `initial` is used until the log has a configuration. If entries are missing between store and log, the store is lost:
    with `can_repair` the member gets a snapshot from the leader, otherwise this raises Corruption. Raises NoSpace,
    DiskFailure.
    """
    start_index, start_term = recovered.log_start_index, recovered.log_start_term
    entries = recovered.entries
    if store.applied_index < start_index:
        missing = f"the store ends at index {store.applied_index}, the log begins after {start_index}"
        if not can_repair:
            raise Corruption(f"{missing}: {REPLACE_MEMBER}")
        log.warning("%s: waiting for a snapshot from the leader", missing)
        return SavedState(
            hard_state=recovered.hard_state,
            log_start_index=start_index,
            log_start_term=start_term,
            entries=entries,
            configuration=decode_configuration(recovered.configuration) if recovered.configuration else UNKNOWN,
            applied_index=start_index,
            lacks_store=True,
            lacks_before=recovered.lacks_before,
        )
    configuration = decode_configuration(store.configuration) if store.configuration else initial
    if not recovered.configuration and configuration.voters:
        wal.keep_configuration(configuration)
    if not _contains(recovered, store.applied_index, store.applied_term):
        # The process ended after a snapshot was installed, but before the log recorded it.
        log.warning("the log ends before the store: continuing from the store's index %d", store.applied_index)
        start_index, start_term, entries = store.applied_index, store.applied_term, []
        wal.write(recovered.hard_state, [], SnapshotMeta(start_index, start_term, configuration))
        wal.sync()
    return SavedState(
        hard_state=recovered.hard_state,
        log_start_index=start_index,
        log_start_term=start_term,
        entries=entries,
        configuration=configuration,
        applied_index=store.applied_index,
        lacks_before=recovered.lacks_before,
    )


def _contains(recovered: Recovered, index: Index, term: Term) -> bool:
    """Whether the log contains the entry of this index and term."""
    if index == recovered.log_start_index:
        return True
    position = index - recovered.log_start_index - 1
    return position < len(recovered.entries) and recovered.entries[position].term == term
