"""The state "no store": the member runs, but its store does not hold the cluster's data yet. Sans-IO.

Such a store is empty, or has applied only an early part of the log. It lacks keys, members and users, so nothing may be
answered from it, and no permission may be checked against it. A member is in this state only after it starts, and never
returns to it.

Service.refusal_without_store returns the error. Each protocol calls it before dispatching, except for the few requests
that need no store: see native/connection.py, etcd/server.py and http/server.py in server/protocols/.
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
    """Finds out whether a member's store holds the cluster's data yet. Create this before any entry is applied."""

    def __init__(self, raft: Raft, state_machine: StateMachine) -> None:
        self._raft = raft
        self._state_machine = state_machine
        self._was_empty = not state_machine.store.cluster_id
        # The store is usable only once it has applied this index, because clients may have seen that state before the
        # restart. An empty store must replay the whole log, because entries after the saved commit index may be
        # committed too. If it skipped one that changes a user, it would check requests against outdated permissions.
        self._wanted_index = raft.log.last_index if self._was_empty else raft.commit_index
        self._had_data = raft.commit_index > 0
        self._is_founder = raft.is_voter(raft.node_id)

    def why_missing(self) -> NoStore | None:
        """Why this member has no usable store, or None if it has one."""
        raft, store = self._raft, self._state_machine.store
        if raft.lacks_store:
            return NoStore.LOST
        # `min` is needed because a new leader may have truncated the log below `_wanted_index`.
        is_behind = store.applied_index < min(self._wanted_index, raft.log.last_index)
        # If the store was lost and the log was damaged too (`lacks_before`), replaying the whole log is not enough. The
        # lost store may have applied entries that the log no longer has.
        if self._had_data and (is_behind or (self._was_empty and raft.lacks_before)):
            return NoStore.REPLAYING
        # If the store does not list this member, it has not yet applied the entry that added the member to the cluster.
        # The member list is in the store, so this check also works after a restart.
        if is_behind or not (raft.node_id in store.cluster.members or store.is_removed(raft.node_id)):
            return NoStore.FOUNDING if self._is_founder and not self._had_data else NoStore.JOINING
        return None
