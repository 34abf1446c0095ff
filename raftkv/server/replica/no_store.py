"""The state "no store": the member runs, but its store does not hold the cluster's data yet. Sans-IO.

Such a store is empty, or holds an early state of the log. It lacks keys, members and users, so nothing may be answered
from it, and no permission may be checked against it. A member can only start in this state: once it has left it, it
never returns.

Service.refusal_without_store gives the error. Each protocol asks for it before it dispatches a request, and lists the
few requests that need no store: server/protocols/native/connection.py, server/protocols/etcd/server.py and
server/protocols/http/server.py.
"""

from enum import Enum

from raftkv.server.raft.node import Raft
from raftkv.server.replica.ports import StateMachine


class NoStore(Enum):
    """Why a member has no store. The value is the text for clients and operators."""

    LOST = "the store of this member was damaged: it waits for a snapshot from the leader"
    REPLAYING = "this member rebuilds its store from its log, and may need a leader to confirm the last entries"
    JOINING = "this member is new, and has not received the data of the cluster yet"
    FOUNDING = "this member has no data yet: its cluster has had no leader, or this member has not reached it"


class StoreCheck:
    """Finds out whether a member has a store. Create it at the start, before the first entry is applied."""

    def __init__(self, raft: Raft, state_machine: StateMachine) -> None:
        self._raft = raft
        self._state_machine = state_machine
        self._was_empty = not state_machine.store.cluster_id
        # Clients may have seen the state at this index before the start. The saved commit index is only a hint, so a
        # store that was lost may have been further: it may have had the users of the very last entry.
        self._wanted_index = raft.log.last_index if self._was_empty else raft.commit_index
        self._had_data = raft.commit_index > 0
        self._is_founder = raft.is_voter(raft.node_id)

    def why_missing(self) -> NoStore | None:
        """None if the store may be used."""
        raft, store = self._raft, self._state_machine.store
        if raft.lacks_store:
            return NoStore.LOST
        # A new leader may have replaced the end of the log by fewer entries.
        is_behind = store.applied_index < min(self._wanted_index, raft.log.last_index)
        # If the log was damaged as well, its end does not say how far the store had come.
        if self._had_data and (is_behind or (self._was_empty and raft.lacks_before)):
            return NoStore.REPLAYING
        # A store that does not know this member is older than the member. The test holds across a restart, too.
        if is_behind or not (raft.node_id in store.cluster.members or store.is_removed(raft.node_id)):
            return NoStore.FOUNDING if self._is_founder and not self._had_data else NoStore.JOINING
        return None
