"""Reports members whose stores differ, in log and status. replica/digests.py compares the stores.

A member whose store differs from that of a quorum stops by itself. If no quorum agrees, for example because only two of
three members run, no member stops, and this report is the only sign of the problem.
"""

import logging
from typing import Callable, Sequence

from raftkv.common.units import NodeId
from raftkv.server.raft.node import Raft
from raftkv.server.replica.digests import Digests, Mismatch
from raftkv.server.replica.reconfiguration import name_of
from raftkv.wire.rows import MemberRecord

log = logging.getLogger("raftkv.agreement")


class DivergenceReporter:
    """Reports members whose stores differ. Only the leader reports, as only it receives the others' store digests."""

    def __init__(self, raft: Raft, digests: Digests, members: Callable[[], Sequence[MemberRecord]]) -> None:
        self._raft = raft
        self._digests = digests
        self._members = members
        self._reported: set[NodeId] = set()

    def mismatches(self) -> dict[NodeId, Mismatch]:
        """The members whose stores differ from the leader's. It is empty unless this member is the leader."""
        return self._digests.mismatches if self._raft.is_leader else {}

    def report_changes(self) -> None:
        """Log each member whose store has begun to differ, or matches again. Call it periodically."""
        mismatches = self.mismatches()
        for node_id in mismatches.keys() - self._reported:
            log.error("%s; a quorum decides which of them stops", self._describe(node_id, mismatches[node_id]))
        if self._raft.is_leader:
            for node_id in self._reported - mismatches.keys():
                log.warning(
                    "the store of member %s matches this member's store again", name_of(node_id, self._members())
                )
        self._reported = set(mismatches)

    def errors(self) -> list[str]:
        """The divergence errors for the member's status."""
        return [f"diverged: {self._describe(node_id, mismatch)}" for node_id, mismatch in self.mismatches().items()]

    def _describe(self, node_id: NodeId, mismatch: Mismatch) -> str:
        return (
            f"the store of member {name_of(node_id, self._members())} differs: its digest at index {mismatch.index} is"
            f" {mismatch.digest:08x}, that of this member is {mismatch.own:08x}"
        )
