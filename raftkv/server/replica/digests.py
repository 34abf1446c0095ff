"""Detects members whose store has diverged, by comparing running digests of the applied changes.

Equal logs make equal stores (3.5), unless a bug or a bad disk changes one. Once two digests differ, they differ at
every later index, so comparing one recent index is enough. Followers report an index and their digest there with
heartbeat responses. The leader, whose own digest counts too, announces the newest index at which a quorum has the same
digest. A member with another digest there, possibly the leader, has diverged and must stop.

Only digests at the same index can be compared. So, of the indexes applied since its last report, each member reports
the one with the most trailing zero bits. Members then tend to pick the same index. An idle member reports its last.
"""

from dataclasses import dataclass
from typing import Final

from raftkv.common.units import Index, NodeId, Term
from raftkv.errors import Diverged
from raftkv.server.raft.effects import PeerDigest
from raftkv.server.raft.messages import Configuration
from raftkv.server.raft.quorum import has_quorum
from raftkv.server.support.repairs import data_error

# The leader keeps this many digest reports per member: 1.5 seconds' worth, so that lagging members can be compared.
REPORTS_KEPT_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class Mismatch:
    """A member's digest differs from the leader's. The quorum decides which of the two is wrong."""

    index: Index
    digest: int
    own: int


def most_aligned_index(after: Index, to: Index) -> Index:
    """The index in (after, to] with the most trailing zero bits."""
    assert after < to, "the range is not empty"
    shift = (after ^ to).bit_length() - 1
    return to >> shift << shift


class Digests:
    """The recent digests of this member's store and, on the leader, those that the other members report."""

    __slots__ = (
        "_announced",
        "_claim",
        "_first_index",
        "_has_new_reports",
        "_kept_max",
        "_last_index",
        "_leader_term",
        "_reported_index",
        "_reports",
        "_ring",
        "agreed_index",
        "mismatches",
    )

    def __init__(self, kept_max: int, index: Index, digest: int) -> None:
        """Start with a store that has applied `index`."""
        self._kept_max = kept_max
        self._ring = [0] * kept_max  # A ring buffer: the digest at a log index is in slot `index % kept_max`.
        # An index and the store digest that a quorum has there. This member compares its own digest with it once it has
        # applied that index.
        self._claim: tuple[Index, int] | None = None
        self._leader_term: Term = 0
        self._announced: tuple[Index, int] | None = None
        self._reports: dict[NodeId, dict[Index, int]] = {}
        self._has_new_reports = False
        self.mismatches: dict[NodeId, Mismatch] = {}
        self.restart(index, digest)

    # The digests of this member's own store.

    def restart(self, index: Index, digest: int) -> None:
        """A snapshot replaced the store, which is now at `index`: forget the digests of the old one."""
        self._first_index = self._last_index = self._reported_index = index
        self._ring[index % self._kept_max] = digest
        self.agreed_index: Index = 0  # The newest log index at which this store is known to match a quorum's.

    def note(self, index: Index, digest: int) -> None:
        """Record the digest after an applied entry."""
        assert index == self._last_index + 1, "digests are noted entry by entry (5.3)"
        self._ring[index % self._kept_max] = digest
        self._last_index = index

    def at(self, index: Index) -> int | None:
        """This member's digest at `index`; None if the index is not applied yet or not kept any more."""
        first_index = max(self._first_index, self._last_index - self._kept_max + 1)
        return self._ring[index % self._kept_max] if first_index <= index <= self._last_index else None

    def next_report(self) -> tuple[Index, int]:
        """The next log index and store digest to report to the leader. An idle member reports its last applied index.

        The module docstring explains how the index is chosen otherwise.
        """
        last_index = self._last_index
        if last_index > self._reported_index:
            index = most_aligned_index(self._reported_index, last_index)
            self._reported_index = last_index
            digest = self.at(index)
            if digest is not None:
                return index, digest
        return last_index, self._ring[last_index % self._kept_max]

    # Digests received from other members.

    def on_peer_digest(self, reported: PeerDigest) -> None:
        """Record a follower's store digest. If `agreed` is set, it is instead the quorum's, sent by the leader."""
        if reported.agreed:
            self._set_claim(reported.index, reported.digest)
            return
        reports = self._reports.setdefault(reported.source, {})
        reports.pop(reported.index, None)  # Reinserting keeps the newest report last.
        reports[reported.index] = reported.digest
        if len(reports) > REPORTS_KEPT_MAX:
            del reports[next(iter(reports))]
        self._has_new_reports = True
        own = self.at(reported.index)
        if own == reported.digest:
            self.mismatches.pop(reported.source, None)
        elif own is not None:
            self.mismatches[reported.source] = Mismatch(reported.index, reported.digest, own)

    def _set_claim(self, index: Index, digest: int) -> None:
        """Remember the digest that a quorum has at `index`, unless an earlier one still waits to be compared.

        If each announcement replaced the previous one, a slow member might never reach the index to compare at.
        """
        if index > self.agreed_index and self._claim is None:
            self._claim = (index, digest)

    def agreed_digest(self, term: Term, node_id: NodeId, configuration: Configuration) -> tuple[Index, int] | None:
        """On the leader of `term`: the newest index at which a quorum has the same digest, and that digest."""
        self.start_term(term)
        if not self._has_new_reports:
            return self._announced
        self._has_new_reports = False
        self._keep_only(configuration.members())
        agreed = self._find_agreement(node_id, configuration)
        if agreed is not None:
            self._announced = agreed
            self._set_claim(*agreed)
        return self._announced

    def start_term(self, term: Term) -> None:
        """On the leader of `term`: forget the reports of earlier terms. Call this before adding a report."""
        if term == self._leader_term:
            return
        self._leader_term = term
        self._announced = None
        self._reports.clear()
        self.mismatches.clear()

    def _keep_only(self, members: frozenset[NodeId]) -> None:
        for node_id in [node_id for node_id in self._reports if node_id not in members]:
            del self._reports[node_id]
            self.mismatches.pop(node_id, None)

    def _find_agreement(self, node_id: NodeId, configuration: Configuration) -> tuple[Index, int] | None:
        """The newest index above the announced one at which a quorum has the same digest, and that digest.

        Only voters count. A joint configuration needs a majority of both the old and the new voters (4.3).
        """
        announced_index = 0 if self._announced is None else self._announced[0]
        indexes = {index for reports in self._reports.values() for index in reports if index > announced_index}
        for index in sorted(indexes, reverse=True):
            holders: dict[int, set[NodeId]] = {}
            own = self.at(index)
            if own is not None:
                holders[own] = {node_id}
            for member, reports in self._reports.items():
                if index in reports:
                    holders.setdefault(reports[index], set()).add(member)
            for digest, members in holders.items():
                if has_quorum(configuration, members):
                    return index, digest
        return None

    # Comparing this member's digest with the one that a quorum agrees on.

    def check(self) -> None:
        """Compare this store with that of a quorum. Raises Diverged: then this member must stop at once."""
        if self._claim is None:
            return
        index, agreed_digest = self._claim
        if index > self._last_index:
            return
        self._claim = None
        own = self.at(index)
        if own is None:
            return  # The digest at this index is no longer kept. The leader will announce a newer one.
        if own != agreed_digest:
            raise data_error(
                Diverged,
                f"the store of this member has diverged: its digest at index {index} is {own:08x}, that of a quorum is"
                f" {agreed_digest:08x}; its data on disk is wrong, and a restart does not help",
                index=index,
                digest=own,
                agreed_digest=agreed_digest,
            )
        self.agreed_index = max(self.agreed_index, index)
