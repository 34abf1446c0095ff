"""Reconciles log and store after a restart. All its I/O goes through `Wal`, so that the simulator uses the same code.

Usually the store is behind the log, and the missing entries are applied again. The store can be ahead of the log only
if the process stopped after a received snapshot was installed, but before the log recorded it. Then the log continues
from the snapshot.

A member whose log is damaged or whose store is lost starts only if it loses nothing, or if another voter can send it
the missing data. Otherwise it stops before it has changed anything.
"""

import logging
from typing import Final

from raftkv.common.limits import Limits
from raftkv.common.units import Index, Term
from raftkv.errors import Corruption
from raftkv.server.raft.config import SavedState
from raftkv.server.raft.configurations import decode_configuration, encode_configuration
from raftkv.server.raft.messages import ENTRY_CONFIGURATION, Configuration, SnapshotMeta
from raftkv.server.store.store import Store
from raftkv.server.support.repairs import REPLACE_MEMBER, data_error
from raftkv.server.wal import damage
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.recovery import LogFiles, Recovered, contents
from raftkv.server.wal.wal import Wal

log = logging.getLogger("raftkv")

# A member uses this empty configuration if it has lost its store and its log has no configuration. It can still vote,
# but cannot win an election, because it does not know the voters.
UNKNOWN: Final = Configuration(frozenset())

_NO_OTHER_LOG: Final = (
    "no other member votes, so none can send the missing entries: restore a backup, or run `raftkv recover` to go"
    " on with what is left"
)
_NO_OTHER_STORE: Final = "no other member votes, so none can send a store: restore a backup"


def open_state(
    files: LogFiles,
    identity: Identity,
    store: Store,
    initial: Configuration,
    limits: Limits,
    *,
    may_repair: bool,
    store_damage: str = "",
) -> tuple[Wal, Recovered, SavedState]:
    """Open the log. Returns the log, its contents, and the state from which the consensus core starts.

    `initial` is used until the log has a configuration. If `store_damage` is set, the real store is damaged and `store`
    is an empty placeholder. Raises Corruption if the data is damaged and the member cannot or may not repair it. Also
    raises NoSpace and DiskFailure.
    """
    if not files.damage:
        recovered = contents(files)
    elif may_repair and damage.knows_last_vote(files):
        recovered = damage.remains(files, identity, store.applied_index, store.applied_term)
    else:
        raise files.damage[0]
    lacks_store = bool(store_damage) or store.applied_index < recovered.log_start_index
    if lacks_store:
        configuration = decode_configuration(recovered.configuration) if recovered.configuration else UNKNOWN
    else:
        configuration = decode_configuration(store.configuration) if store.configuration else initial
    is_alone = _is_only_voter(identity, configuration, recovered)
    if lacks_store and (is_alone or not may_repair):
        missing = f"the store ends at index {store.applied_index}, the log begins after {recovered.log_start_index}"
        raise data_error(Corruption, store_damage or missing, _NO_OTHER_STORE if is_alone else REPLACE_MEMBER)
    # Judge the loss of entries by the store's applied index, not by the start index of the repaired log.
    # `damage.remains` above used the applied index for the same check, and the two results must agree.
    may_lose_entries = recovered.damage is not None and not damage.loses_nothing(files, store.applied_index)
    if recovered.damage is not None and is_alone and may_lose_entries:
        raise Corruption(f"{recovered.damage.details['found']}; {_NO_OTHER_LOG}", details=recovered.damage.details)

    wal = _open_log(files, recovered, configuration, limits, may_lose_entries=may_lose_entries)
    try:
        start_index, start_term, entries = recovered.log_start_index, recovered.log_start_term, recovered.entries
        if not lacks_store and not _contains(recovered, store.applied_index, store.applied_term):
            # The process stopped after a snapshot was installed, but before the log recorded it.
            log.warning("the log ends before the store: continuing from the store's index %d", store.applied_index)
            start_index, start_term, entries = store.applied_index, store.applied_term, []
            wal.write(recovered.hard_state, [], SnapshotMeta(start_index, start_term, configuration))
            wal.sync()
    except Exception:
        wal.close()
        raise
    saved = SavedState(
        hard_state=recovered.hard_state,
        log_start_index=start_index,
        log_start_term=start_term,
        entries=entries,
        configuration=configuration,
        applied_index=start_index if lacks_store else store.applied_index,
        lacks_store=lacks_store,
        lacks_before=recovered.lacks_before,
    )
    return wal, recovered, saved


def _open_log(
    files: LogFiles, recovered: Recovered, configuration: Configuration, limits: Limits, *, may_lose_entries: bool
) -> Wal:
    if recovered.damage is None:
        wal, _ = Wal.resume(files, limits)
    else:
        known = encode_configuration(configuration) if configuration.voters else b""
        wal = Wal.replace_damaged(files, recovered, known, limits)
    try:
        if recovered.damage is None and not recovered.configuration and configuration.voters:
            wal.keep_configuration(configuration)
        # A repair replaces the damaged log with its readable part. If that may lose entries, the damaged log is kept
        # until the Raft core's first write. That write comes only after another member has won a pre-vote without this
        # member's vote, which shows that the cluster can do without the lost entries. If the repair loses nothing, the
        # new log is written now, because the last record read from the old one may not be durable.
        if recovered.damage is not None and not may_lose_entries:
            wal.sync()
    except Exception:
        wal.close()
        raise
    return wal


def _is_only_voter(identity: Identity, before_log: Configuration, recovered: Recovered) -> bool:
    """Whether this member is the only voter in the latest configuration.

    Learners do not count, because they cannot become leader, and only a leader can send this member missing data.
    """
    changes = [entry for entry in recovered.entries if entry.kind == ENTRY_CONFIGURATION]
    latest = decode_configuration(changes[-1].data) if changes else before_log
    return latest.voters | latest.voters_outgoing == {identity.node_id}


def _contains(recovered: Recovered, index: Index, term: Term) -> bool:
    """Whether the log contains the entry of this index and term."""
    if index == recovered.log_start_index:
        return True
    position = index - recovered.log_start_index - 1
    return position < len(recovered.entries) and recovered.entries[position].term == term
