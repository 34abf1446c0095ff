"""Keeps a member from serving beside another cluster with the same name. The rules are in succession.py.

A member of a replaced cluster connects to its former peers, and a successor at one of their addresses says what it is
in its refusal. So a member's first election waits for the outcome of its handshakes.

A restore or a recovery makes a cluster of one member, which has no peers that could reveal a mistake. So while such a
member is the only voter, it probes the client addresses that it knows. It probes once before its first election, when
its own client port already answers. So if two members start at the same time, at least one finds the other.
"""

import asyncio
import logging
from pathlib import Path
from typing import Callable, Collection, Final, NamedTuple

from raftkv.common.units import NO_NODE, NodeId
from raftkv.server.config.config import DaemonConfig
from raftkv.server.member.joining import SEARCH_AGAIN_SECONDS, is_second_cluster, probe
from raftkv.server.member.succession import Other, Own, Verdict, decide
from raftkv.server.raft.node import Raft
from raftkv.server.storage.member_file import Mark, Membership, has_mark, load_former_addresses, save_mark
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.store.meta import load_predecessors
from raftkv.server.transport.frames import SERVING, STARTING, Hello
from raftkv.server.transport.handshake import NEW_SUCCESSOR, SUCCESSOR
from raftkv.server.transport.peers import PeerStatistics, PeerTransport
from raftkv.wire import causes
from raftkv.wire.commands import OK, Answer
from raftkv.wire.protocol import SECOND_CLUSTER

log = logging.getLogger("raftkv")

# A cluster that is without a leader for this long has not kept serving. An election or a restart takes less, and an
# operator's recovery takes more.
OUTAGE_SECONDS: Final = 30.0


class StandbyReason(NamedTuple):
    """Why a member does not serve. `cause` is from wire/causes.py."""

    cause: str
    message: str


def replaced_reason(directory: Path) -> StandbyReason:
    """The reason of a member whose cluster was replaced."""
    return StandbyReason(
        causes.CLUSTER_REPLACED,
        "the cluster of this member was replaced by a recovery or a restore, so it keeps its data and does not serve. "
        f"To add it to the new cluster, stop it, move {directory} aside, and start it with --join. To go back to the "
        "old data, stop the members of both clusters, run `raftkv recover` on the old member with the newest log, and "
        "move the data directories of all others aside (docs/troubleshooting.md)",
    )


class SecondClusterCheck:
    """Collects the facts for `decide`, and sets `standby` if this member must not serve.

    `count_leaders` returns how often this member has got a leader since its start. `now` is in seconds, monotonic.
    """

    def __init__(
        self,
        config: DaemonConfig,
        membership: Membership,
        directory: Path,
        storage: StoreDriver,
        raft: Raft,
        peers: PeerTransport,
        *,
        standby: "asyncio.Future[StandbyReason]",
        count_leaders: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        self._config = config
        self._directory = directory
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._standby = standby
        self._count_leaders = count_leaders
        self._now = now
        self._has_cluster = bool(peers.identity.cluster_id)  # A cluster that is being bootstrapped has no successor.
        self._predecessor_ids: frozenset[int] | None = None
        self._asked_at: float | None = None  # It is None until the links exist.
        self._connected: set[NodeId] = set()
        self._has_serving_peer = False
        self._has_met_successor = False
        self._leader_seen_at = now()
        self._leaders_before_outage = 0
        self.must_search = membership.is_restored and self._is_only_voter()
        self._awaits_search = self.must_search
        # A restore leaves an empty log, and no member with a version. The first leader adds both.
        has_led = raft.log.last_index > raft.log.start_index or any(one["version"] for one in storage.store.members())
        self._is_new = self.must_search and not has_led
        self._is_outlived = has_mark(directory, Mark.OUTLIVED)

    # What this member may do.

    def on_links_opened(self) -> None:
        """The member has begun to connect to its peers."""
        self._asked_at = self._now()

    def may_elect(self) -> bool:
        """Whether this member may campaign and vote."""
        return self.peers_allow_serving() and not self._awaits_search

    def peers_allow_serving(self) -> bool:
        """Whether the verdict of `check_peers` is SERVE. This is cheap for a member that has had a leader."""
        return self._has_had_leader() or self.check_peers() is Verdict.SERVE

    def check_peers(self) -> Verdict:
        """The verdict that follows from the handshakes so far. If it is REPLACED, this also requests the standby."""
        if self._standby.done():
            return Verdict.WAIT  # The member is shutting down, and no later fact may let it vote.
        if self._asked_at is None:
            return Verdict.WAIT if self._has_cluster else Verdict.SERVE
        self._note(self._peers.statistics().values())
        own = self._own()
        if own is not Own.SERVING and self._has_cluster:
            self._ask_again_for_new_peers()
        verdict = decide(own, self._other(self._peers.statistics().values()), self._now() - self._asked_at)
        if verdict is Verdict.REPLACED:
            self._save(Mark.REPLACED)
            self._standby.set_result(replaced_reason(self._directory))
        return verdict

    # What this member tells its peers.

    def phase(self) -> str:
        """The `phase` of this member's Hello."""
        if not self._has_had_leader():
            return STARTING
        # A member that was cut off during a recovery has had a leader, too. But it has met the successor in an outage.
        has_kept_serving = self._raft.leader != NO_NODE or self._count_leaders() > self._leaders_before_outage
        return SERVING if has_kept_serving else ""

    def relation_to(self, foreign: Hello) -> str:
        """What this cluster is to the cluster of a refused peer: SUCCESSOR, NEW_SUCCESSOR, or "" for neither."""
        if foreign.cluster_id not in self.predecessor_ids() or self._standby.done():
            return ""
        if self._is_outlived and self._is_only_voter():
            return ""  # The predecessor may have newer data, so it must be able to start again.
        return NEW_SUCCESSOR if self._is_new and self._awaits_search else SUCCESSOR

    # The search of a restored or recovered member.

    async def search(self) -> None:
        """Probe the known addresses until this member must stand by, or there is another voter."""
        addresses = known_addresses(self._config, self._directory)
        while addresses:
            answers = await asyncio.gather(*(probe(address, self._config) for address in addresses))
            if not self._is_only_voter():
                break
            # A member that has passed the first round counts as serving, although its election is still ahead.
            own = self._own() if self._awaits_search else Own.SERVING
            found = {address: self._other_in(answer) for address, answer in zip(addresses, answers, strict=True)}
            if rivals := [address for address, other in found.items() if decide(own, other) is Verdict.YIELD]:
                if Other.WITH_LEADER in found.values():
                    self._save(Mark.OUTLIVED)
                self._yield_to(rivals)
                return
            self._awaits_search = False
            await asyncio.sleep(SEARCH_AGAIN_SECONDS)
        self._awaits_search = False

    def _other_in(self, answer: Answer | None) -> Other:
        if answer is None:
            return Other.NOTHING
        if answer[0] != OK:
            return Other.YIELDED if is_second_cluster(answer) else Other.NOTHING
        greeting = answer[1]
        cluster_id = greeting.get("cluster_id", 0)
        if cluster_id in (0, self._storage.store.cluster_id):
            return Other.NOTHING
        if greeting.get("leader"):
            return Other.WITH_LEADER
        return Other.IDLE_PREDECESSOR if cluster_id in self.predecessor_ids() else Other.IDLE_CLUSTER

    def _yield_to(self, addresses: list[str]) -> None:
        message = (
            f"{SECOND_CLUSTER} at {', '.join(addresses)}. Only one may serve: choose the one with the data that you "
            "want, stop the members of the others, and move their data directories aside. Restart the chosen one "
            "if it does not serve, then start the others: they join it (docs/troubleshooting.md)"
        )
        if not (self._is_new and self._awaits_search):
            message += ". This member has served already, so it may have writes that the other cluster lacks"
        if not self._standby.done():
            self._standby.set_result(StandbyReason(causes.SECOND_CLUSTER, message))

    # The facts.

    def _own(self) -> Own:
        if self._has_had_leader() or self._has_serving_peer:
            return Own.SERVING
        return Own.UNPROVEN if self._is_new or (self.must_search and self._is_outlived) else Own.STARTING

    def _note(self, links: Collection[PeerStatistics]) -> None:
        """Remember a serving peer and a successor, because either may be restarted while this member waits."""
        self._has_serving_peer |= any(link.is_serving for link in links)
        if self._raft.leader != NO_NODE:
            self._leader_seen_at = self._now()
        if not self._has_met_successor and SUCCESSOR in _relations(links):
            self._has_met_successor = True
            if self._now() - self._leader_seen_at >= OUTAGE_SECONDS:
                self._leaders_before_outage = self._count_leaders()

    def _other(self, links: Collection[PeerStatistics]) -> Other:
        if self._has_met_successor:
            return Other.SUCCESSOR
        if NEW_SUCCESSOR in _relations(links):
            return Other.NEW_SUCCESSOR
        is_pending = self._has_cluster and not all(link.connected or link.last_error for link in links)
        return Other.PENDING if is_pending else Other.NOTHING

    def _ask_again_for_new_peers(self) -> None:
        """A peer's first connection may complete a majority, so earlier failures at the other addresses do not count.

        They may be from a time when this machine had no network yet.
        """
        connected = {node_id for node_id, link in self._peers.statistics().items() if link.connected}
        if connected - self._connected:
            self._connected |= connected
            self._asked_at = self._now()
            self._peers.retry_now()

    def _has_had_leader(self) -> bool:
        return self._raft.leader != NO_NODE or self._count_leaders() > 0

    def _is_only_voter(self) -> bool:
        return self._raft.configuration.voters == {self._raft.node_id}

    def predecessor_ids(self) -> frozenset[int]:
        """The ids of the clusters that this one has replaced. A member that joins gets them with its first snapshot."""
        storage = self._storage
        if self._predecessor_ids is None and storage.store.cluster_id and not storage.is_replacing:
            self._predecessor_ids = frozenset(each.cluster_id for each in load_predecessors(storage.store.keyspace))
        return self._predecessor_ids or frozenset()

    def _save(self, mark: Mark) -> None:
        try:
            save_mark(self._directory, mark)
        except OSError as error:
            log.error("cannot record why this member stands by, so do not restart it with this data: %s", error)


def _relations(links: Collection[PeerStatistics]) -> set[str]:
    return {link.refused.relation for link in links if link.refused is not None}


def known_addresses(config: DaemonConfig, directory: Path) -> list[str]:
    """The addresses at which the clients of this member expect other members of its cluster."""
    former = load_former_addresses(directory)
    # A member restored at a new address, for example to test a backup, gets no clients of the original cluster. So it
    # does not probe that cluster's addresses.
    known = [*config.join, *(former if config.advertise in former else ())]
    return [address for address in dict.fromkeys(known) if address not in (config.advertise, *config.listen)]
