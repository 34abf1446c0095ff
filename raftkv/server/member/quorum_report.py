"""Logs when the quorum is lost, with the members that do not answer, and when it is back."""

import logging
from typing import Callable, Mapping

from raftkv.common.units import NO_NODE, NodeId
from raftkv.server.raft.node import Raft

log = logging.getLogger("raftkv.quorum")

LOST_SECONDS = 2.0  # The quorum counts as lost after this time. An election or a cluster start takes less.


class QuorumReporter:
    """Logs one message when the quorum is lost, and one when it is back."""

    def __init__(self, raft: Raft, names: Callable[[], Mapping[NodeId, str]], now: Callable[[], float]) -> None:
        self._raft = raft
        self._names = names
        self._now = now  # It returns the monotonic time in seconds.
        self._present_at = now()
        self._is_lost = False

    def report_changes(self) -> None:
        """Log whether the quorum was lost or is back. Call it periodically."""
        raft, now = self._raft, self._now()
        if raft.leader != NO_NODE and raft.has_quorum_contact():
            self._present_at = now
            if self._is_lost:
                log.warning("the quorum is back: reads and writes are served again")
            self._is_lost = False
        elif not self._is_lost and now - self._present_at >= LOST_SECONDS and not raft.has_quorum_contact():
            self._is_lost = True
            log.warning(
                "no quorum for %.0f s: reads and writes have to wait. No answer from %s", LOST_SECONDS, self._silent()
            )

    def _silent(self) -> str:
        names, configuration = self._names(), self._raft.configuration
        silent = (configuration.voters | configuration.voters_outgoing) - self._raft.present_members()
        return ", ".join(sorted(names.get(node_id) or f"{node_id:x}" for node_id in silent))
