"""Random walks: a cluster under drops, duplicates, reordering, crashes that lose unsaved state, and restarts.

On every step: election safety, leader completeness, state machine safety, linearizable reads; now and then log
matching. Then all faults end and progress is demanded: every member must apply a new write and hold the same log. A
failing seed replays with `pytest tests/properties/test_raft_safety.py -k "walk and SEED"`.

The walks call every public method of `Raft`. A new one usually needs only a row in HOOKS.
"""

import random
from collections.abc import Callable
from contextlib import suppress

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import InvalidRequest, MembershipBusy, MembershipRefused, NotLeader, TransferRefused
from raftkv.server.raft.changes import Change
from raftkv.server.raft.configurations import encode_configuration
from raftkv.server.raft.messages import ENTRY_COMMANDS, ENTRY_CONFIGURATION, Configuration
from raftkv.server.raft.node import Raft
from raftkv.server.raft.state import FOLLOWER
from tests.unit.server.raft.cluster import TIMEOUT, Cluster, Node

TINY = Limits(
    append_messages_in_flight_max=3,
    append_bytes_in_flight_max=400,
    append_message_bytes_max=120,
    request_bytes_max=100,
    value_bytes_max=100,
    peer_frame_bytes_max=1000,
    snapshot_chunk_bytes=64,
    snapshot_chunks_in_flight_max=2,
)
WALKS = 80
STEPS = 4000
TICK_MS = 25

HOOKS: list[Callable[[Raft, int, random.Random], object]] = [
    lambda raft, peer, draw: raft.on_peer_sending(peer),
    lambda raft, peer, draw: raft.on_ticks_missed(draw.randint(1, 3 * TIMEOUT)),
    lambda raft, peer, draw: raft.on_peer_connected(),
    lambda raft, peer, draw: raft.announce_commit(),
    lambda raft, peer, draw: raft.on_peer_stopping(peer) if draw.random() < 0.2 else raft.on_peer_started(peer),
    lambda raft, peer, draw: raft.report_unhealthy((chance := draw.random()) < 0.2, is_slow=chance < 0.1),
    lambda raft, peer, draw: raft.report_digest(raft.delivered_index, 1),
    lambda raft, peer, draw: raft.is_leader and raft.announce_digest(raft.delivered_index, 1),
    lambda raft, peer, draw: draw.random() < 0.2 and raft.withdraw_snapshot(),
    lambda raft, peer, draw: raft.progress_of(peer),
    lambda raft, peer, draw: raft.catching_up(),
    lambda raft, peer, draw: raft.compactable_index(retained_entries_max=draw.randrange(9), retained_bytes_max=200),
    lambda raft, peer, draw: raft.held_entries(draw.randint(0, raft.log.last_index), raft.log.last_index, 200),
]
"""Calls that may come at any time. They carry no message of a peer, so they must not change `acknowledged`."""


def acknowledged(raft: Raft) -> object:
    """What a member may learn only from complete messages and finished saves."""
    peers = {peer: (one.match_index, one.acked_round, one.lease_until_ms) for peer, one in raft.progress.items()}
    # A single voter confirms reads by itself.
    confirmed_reads = len(raft.effects.reads) if peers else 0
    return raft.commit_index, peers, confirmed_reads


class Walk:
    """One seed: a cluster and everything that chance does to it."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.size = self.random.choice((1, 3, 3, 3, 5, 5))
        self.changes_members = self.size == 5 and seed % 3 == 0
        self.has_leases = seed % 4 == 1  # promises are kept in time, so members then tick together
        self.now_ticks = 0
        self.cluster = Cluster(
            self.size,
            limits=TINY,
            pre_vote=seed % 5 != 2,
            check_quorum=self.has_leases or seed % 7 != 3,
            fast_failover=not self.has_leases and seed % 2 == 0,
            lease_reads=self.has_leases,
            clock_ms=lambda: self.now_ticks * TICK_MS,
        )
        for node in self.cluster.nodes.values():
            node.draw = self.random.randint
            node.raft.on_peer_connected()
        self.writes = 0
        self.contexts = 0
        self.read_floors: dict[int, int] = {}
        self.reads_served = 0
        self.reset_followers: set[int] = set()  # They have received no message since their leader's connection reset.
        self.trouble = self.random.choice((0.005, 0.015, 0.04))
        self.lossy = self.random.choice((0.0, 0.02, 0.1))

    @property
    def nodes(self) -> list[Node]:
        return list(self.cluster.nodes.values())

    def any_alive(self) -> Node | None:
        alive = [node for node in self.nodes if node.alive]
        return self.random.choice(alive) if alive else None

    def step(self) -> None:
        node = self.any_alive()
        dice = self.random.random()
        if dice < 0.45:
            self.deliver_any()
        elif dice < 0.63 and node is not None:
            node.pump()
        elif dice < 0.75 and node is not None:
            node.finish_save()
        elif dice < 0.85:
            self.tick(node)
        elif dice < 0.85 + self.trouble:
            self.disturb(node)
        elif node is not None:
            self.ask(node)
        if node is not None and node.alive and self.random.random() < 0.1:
            self.call_hooks(node.raft, 1)
        for served in self.nodes:
            self.check_reads(served)

    def any_peer(self, raft: Raft) -> int:
        """Most events matter to a follower only if they concern its leader."""
        if raft.leader and not raft.is_leader and self.random.random() < 0.7:
            return raft.leader
        return self.random.choice(list(self.cluster.nodes))

    def call_hooks(self, raft: Raft, count: int) -> None:
        for hook in self.random.sample(HOOKS, count):
            before, was_leader = acknowledged(raft), raft.is_leader
            hook(raft, self.any_peer(raft), self.random)
            if raft.is_leader or not was_leader:
                assert acknowledged(raft) == before, "an entry or a read round was acknowledged without a message"
            if raft.node_id in self.reset_followers:
                assert not raft.has_leader_contact(), "after a reset, only a complete message shows that a peer leads"

    def reset(self, raft: Raft, peer: int) -> None:
        if raft.config.fast_failover and raft.role == FOLLOWER and raft.leader == peer:
            self.reset_followers.add(raft.node_id)
        raft.on_peer_reset(peer)
        self.call_hooks(raft, len(HOOKS))  # By chance alone, the next message would nearly always come first.

    def deliver_any(self) -> None:
        wire = self.cluster.wire
        if not wire:
            return
        # Mostly in order: a wire that only reorders never gets anywhere.
        position = 0 if self.random.random() < 0.9 else self.random.randrange(len(wire))
        message = wire[position] if self.random.random() < 0.03 else wire.pop(position)
        if self.random.random() >= self.lossy:
            self.reset_followers.discard(message.target)
            self.cluster.deliver(message)

    def tick(self, node: Node | None) -> None:
        self.now_ticks += 1
        for ticking in self.nodes if self.has_leases else [node]:
            if ticking is not None and ticking.alive:
                ticking.raft.tick()

    def ask(self, node: Node) -> None:
        dice = self.random.random()
        if dice < 0.5:
            self.propose(node)
        elif dice < 0.9:
            self.contexts += 1
            # What any member has applied may have been acknowledged to a client: a later read must see it.
            self.read_floors[self.contexts] = max(self.cluster.committed, default=0)
            node.raft.read_index(self.contexts)
        elif dice < 0.95 and self.changes_members:
            self.change_members(node)
        else:
            try:
                node.raft.transfer_leadership(self.random.choice((None, *self.cluster.nodes)))
            except TransferRefused:
                pass

    def propose(self, node: Node) -> None:
        try:
            for _ in range(self.random.randint(1, 3)):
                self.writes += 1
                node.raft.propose(ENTRY_COMMANDS, b"w%d" % self.writes + b"." * self.random.randrange(60))
        except NotLeader:
            pass

    def change_members(self, node: Node) -> None:
        old = node.raft.configuration
        if old.voters_outgoing:
            return
        voters = frozenset(self.random.sample(sorted(self.cluster.nodes), self.random.randint(3, 5)))
        learners = frozenset(self.cluster.nodes) - voters - old.voters
        leaving = old.voters - voters
        if self.random.random() < 0.3:
            change = Change(promote=voters - old.voters, demote=leaving)
            with suppress(NotLeader, MembershipBusy, MembershipRefused):
                self.random.choice((node.raft.check_change, node.raft.propose_change))(change)
            return
        joint = Configuration(voters, old.voters, learners, leaving, auto_leave=True)
        try:
            node.raft.propose(ENTRY_CONFIGURATION, encode_configuration(joint))
        except (NotLeader, InvalidRequest):
            pass

    def disturb(self, node: Node | None) -> None:
        dice = self.random.random()
        cluster, ids = self.cluster, list(self.cluster.nodes)
        if dice < 0.4 or node is None:
            self.repair()
        elif dice < 0.55:
            cluster.crash(node.config.node_id)
            if self.random.random() < 0.6:
                cluster.restart(node.config.node_id)
        elif dice < 0.63:
            cluster.isolate(*self.random.sample(ids, self.random.randint(1, len(ids))))
        elif dice < 0.68:
            cluster.cuts.add((self.random.choice(ids), self.random.choice(ids)))
        elif dice < 0.7:
            node.raft.begin_shutdown()
        elif dice < 0.76:
            for alive in (one for one in self.nodes if one.alive):  # Each member that lags then needs a snapshot.
                alive.compact(alive.raft.delivered_index)
        elif dice < 0.9:
            node.compact(self.random.randint(0, node.raft.delivered_index))
        elif dice < 0.96:
            self.reset(node.raft, self.any_peer(node.raft))
        else:
            node.raft.on_peer_unreachable(self.random.choice(ids))

    def repair(self) -> None:
        self.cluster.cuts.clear()
        for node in self.nodes:
            if not node.alive or node.raft.is_stopping:
                self.cluster.restart(node.config.node_id)

    def check_reads(self, node: Node) -> None:
        for ready in node.reads:
            self.reads_served += 1
            assert ready.index >= self.read_floors[ready.context], "a read would miss an acknowledged write"
        node.reads.clear()

    def heal_and_demand_progress(self) -> None:
        cluster = self.cluster
        self.repair()
        cluster.settle()

        def tick_together() -> None:
            self.now_ticks += 1
            cluster.tick()

        for _ in range(20 * TIMEOUT):
            tick_together()
            leader = cluster.leader()
            if leader is not None and leader.committed_in_term and not leader.is_transferring:
                break
        else:
            raise AssertionError("there is no leader although all faults are over")
        cluster.write(b"the end")
        for _ in range(10 * TIMEOUT):
            tick_together()
        leader = cluster.leader()
        assert leader is not None, "the leader stays"
        for node_id in leader.configuration.members():
            node = cluster.nodes[node_id]
            assert node.data[-1:] == [b"the end"], f"member {node_id} did not catch up"
            assert node.raft.commit_index == leader.commit_index, "all know what is committed"
            assert [(e.index, e.term) for e in node.applied] == [
                (e.index, e.term) for e in cluster.nodes[leader.node_id].applied
            ], "all applied the same"


@pytest.mark.parametrize("number", range(WALKS))
def test_a_random_walk_is_safe_and_makes_progress_afterwards(number: int, request: pytest.FixtureRequest):
    walk = Walk(WALKS * request.config.getoption("seed") + number)
    for step in range(STEPS):
        walk.step()
        if step % 100 == 0:
            walk.cluster.check_logs()
    walk.heal_and_demand_progress()
    for node in walk.nodes:
        walk.check_reads(node)
    assert walk.cluster.nodes[walk.cluster.leader().node_id].data, "something was written"


def test_the_walks_call_every_public_method_of_the_core(monkeypatch: pytest.MonkeyPatch) -> None:
    uncalled = {name for name, value in vars(Raft).items() if callable(value) and not name.startswith("_")}
    assert "step" in uncalled

    class Recording:
        """A wrapper, because the compiled class can be neither patched nor subclassed."""

        def __init__(self, *arguments: object) -> None:
            self._raft = Raft(*arguments)

        def __getattr__(self, name: str) -> object:
            uncalled.discard(name)
            return getattr(self._raft, name)

    monkeypatch.setattr("tests.unit.server.raft.cluster.Raft", Recording)
    for seed in range(WALKS):
        walk = Walk(seed)
        for _ in range(STEPS):
            walk.step()
        if not uncalled:
            return
    pytest.fail(f"no walk calls {sorted(uncalled)}: add a row to HOOKS")


def test_a_walk_replays_identically() -> None:
    stories = []
    for _ in range(2):
        walk = Walk(7)
        for _ in range(STEPS):
            walk.step()
        stories.append([repr(message) for message in walk.cluster.history])
    assert stories[0] == stories[1]


def test_the_walks_reach_what_they_are_meant_to_reach() -> None:
    """Reads, snapshots, lost leaders: a walk that never meets them proves nothing about them."""
    reads = snapshots = terms = 0
    for seed in range(12):
        walk = Walk(seed)
        for _ in range(STEPS):
            walk.step()
        reads += walk.reads_served
        snapshots += sum(node.snapshots_made for node in walk.nodes)
        terms += len(walk.cluster.leaders)
    assert reads > 50
    assert terms > 24
    assert snapshots > 0
