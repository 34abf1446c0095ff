"""Decides whether a member without data may bootstrap a cluster. Sans-IO.

An empty data directory does not prove that the cluster is new: disks get lost, and volumes are not mounted. A majority
of such members could elect a leader and serve an empty store while the member with the data is down. So with `join`
set, an initial member neither votes nor campaigns until all members of `initial_cluster` have answered that they are
empty.

The answers come from the handshakes of the peer connections. Handshakes reach every initial member regardless of
`join`, need no login, and are the same in all releases. Nothing is saved: after a restart the member asks again.
"""

import enum
import logging
from typing import Callable, Collection, Final, Mapping, NamedTuple

from raftkv.common.units import NO_NODE, NodeId
from raftkv.server.storage.member_file import Membership
from raftkv.server.transport.frames import Hello
from raftkv.server.transport.handshake import FOUNDED, UNKNOWN
from raftkv.server.transport.peers import PeerStatistics

log = logging.getLogger("raftkv.founding")

QUIET_SECONDS: Final = 2.0  # Nothing is logged for this long, so that members started together can connect first.
REMINDER_SECONDS: Final = 60.0


class Answer(enum.Enum):
    """What a member without data has learned about another member."""

    EMPTY = enum.auto()  # The peer belongs to no cluster yet.
    # The peer has data, but does not say whether this member has run in its cluster before. That happens, for example,
    # if the peer has lost its store, which holds the member list.
    HAS_DATA = enum.auto()
    CLUSTER_EXISTS = enum.auto()  # The peer is in an existing cluster, which this member must join as a new member.
    LEADS = enum.auto()  # The peer is the leader, and accepts this member as an initial member on its first start.


class Action(enum.Enum):
    """What a member without data does."""

    FOUND = enum.auto()  # take part in elections, as one of the members of `initial_cluster`
    JOIN = enum.auto()  # ask the leader of the existing cluster to add this member
    WAIT = enum.auto()


class Decision(NamedTuple):
    """What a member without data does next, and because of which peers.

    For WAIT, `members` are the peers to wait for. For JOIN, they are the peers that report an existing cluster.
    """

    action: Action
    members: tuple[str, ...] = ()


def decide_founding(others: Collection[str], answers: Mapping[str, Answer], without: Collection[str] = ()) -> Decision:
    """Decide whether a member without data bootstraps a cluster, joins one, or waits.

    `others` are the other members of `initial_cluster`. `answers` has an entry for each peer that has answered.
    `without` are the members that an operator has chosen not to wait for (--found-without).
    """
    if witnesses := sorted(name for name, answer in answers.items() if answer is Answer.CLUSTER_EXISTS):
        return Decision(Action.JOIN, tuple(witnesses))
    if Answer.LEADS in answers.values():
        # A majority of the initial members has already elected a leader, so do not wait for those that are down.
        return Decision(Action.FOUND)
    silent = {name for name in others if name not in answers and name not in without}
    with_data = {name for name, answer in answers.items() if answer is Answer.HAS_DATA}
    awaited = tuple(sorted(silent | with_data))
    return Decision(Action.WAIT, awaited) if awaited else Decision(Action.FOUND)


class FoundingWait:
    """Collects the answers for `decide_founding` from the peer connections, and reports which members are missing.

    `links` returns the state of the connections to the peers. `now` is in seconds, monotonic.
    """

    def __init__(
        self,
        membership: Membership,
        without: Collection[str],
        links: Callable[[], Mapping[NodeId, PeerStatistics]],
        now: Callable[[], float],
    ) -> None:
        self._others = {
            node_id: name for node_id, (name, _) in membership.peers().items() if node_id != membership.node_id
        }
        self._without = without
        self._links = links
        self._now = now
        self._cluster_ids: dict[NodeId, int] = {}  # The cluster id in the last Hello of each initial member.
        self._witness = ""
        self._leader = NO_NODE
        self._log_at = now() + QUIET_SECONDS

    def on_hello(self, hello: Hello) -> None:
        """Record the handshake (Hello) of a peer with the same cluster name, whichever side opened the connection."""
        if hello.node_id in self._others:
            self._cluster_ids[hello.node_id] = hello.cluster_id
        elif hello.cluster_id:
            # The sender already belongs to a cluster, and is not in `initial_cluster`. It has connected here, so that
            # cluster has a member at this address. This member must not bootstrap a second cluster.
            self.on_cluster_found(hello.name)

    def on_cluster_found(self, witness: str) -> None:
        """Record that the cluster already exists. `witness` is the name or the address of one of its members."""
        self._witness = witness

    def on_leader_message(self, leader: NodeId) -> None:
        """Record that `leader` has sent entries or a heartbeat."""
        self._leader = leader

    def decide(self) -> Decision:
        """Decide whether to bootstrap, join or wait, based on the peers' answers so far."""
        return decide_founding(self._others.values(), self._answers(), self._without)

    def _answers(self) -> dict[str, Answer]:
        """What each peer's handshake has revealed about its data, by peer name.

        EMPTY (no data) counts only while the peer is connected, because a stopped peer may come back with data.
        """
        answers = {self._witness: Answer.CLUSTER_EXISTS} if self._witness else {}
        for node_id, link in self._links().items():
            name, code = self._others[node_id], link.refused.code if link.refused else ""
            if code == FOUNDED or name == self._witness:
                answers[name] = Answer.CLUSTER_EXISTS
            elif node_id == self._leader:
                answers[name] = Answer.LEADS
            elif code == UNKNOWN or (link.connected and self._cluster_ids[node_id]):
                answers[name] = Answer.HAS_DATA
            elif link.connected:
                answers[name] = Answer.EMPTY
        return answers

    def reason(self) -> str:
        """Which members this one waits for, and why. The text appears in the log, the status and /readyz."""
        answers, links, awaited = self._answers(), self._links(), self.decide().members
        parts = []
        for node_id, name in self._others.items():
            if name in awaited and node_id in links:
                link = links[node_id]
                why = "it has data" if name in answers else link.last_error or "no answer yet"
                parts.append(f"{name} at {link.address} ({why})")
        return (
            "this member has no data, and bootstraps a cluster only when all members of initial_cluster have answered "
            f"that they are empty, too. It waits for {', '.join(parts) or 'their answers'}"
        )

    def log_reason(self) -> None:
        """Log from time to time why this member is still waiting. Call it about twice a second."""
        if self._now() >= self._log_at:
            self._log_at = self._now() + REMINDER_SECONDS
            log.warning(
                "%s. If the cluster is new and a member cannot be started, name that member in --found-without",
                self.reason(),
            )
