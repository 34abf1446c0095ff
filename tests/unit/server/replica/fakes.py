"""A service on a real core and a real store. The test says what the other members do, and when entries are applied."""

from typing import Any

from raftkv.common.limits import Limits
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.messages import Configuration, Entry
from raftkv.server.raft.node import Raft
from raftkv.server.replica.groups import Group
from raftkv.server.replica.service import Service
from raftkv.server.replica.system_proposals import BootstrapRecord
from raftkv.server.store.mvcc.ranges import HEAD_ITEMS_PER_STEP
from raftkv.wire.commands import PUBLISH_MEMBER, RANGE
from raftkv.wire.settings import Settings
from tests.unit.server.replica.minicluster import TICK_MS, MemoryStorage
from tests.unit.server.replica.response_sinks import ResponseRecorder

BOOTSTRAP = BootstrapRecord(7, "test", [(1, "n1", "n1:2380"), (2, "n2", "n2:2380")], Settings())


def record_of(node_id: int) -> list[Any]:
    return [node_id, f"n{node_id}", 11 * node_id, f"n{node_id}:2379", f"n{node_id}:2380", "1", 0]


class FakeForwarder:
    def __init__(self) -> None:
        self.forwarded: list[tuple[int, int, bytes]] = []
        self.answered: list[tuple[int, int, bytes]] = []
        self.has_way = True

    def forward(self, request_id: int, target: int, payload: bytes) -> bool:
        if self.has_way:
            self.forwarded.append((request_id, target, payload))
        return self.has_way

    def answer(self, request_id: int, target: int, payload: bytes) -> None:
        self.answered.append((request_id, target, payload))


class Bench:
    """Member 1, which leads member 2. `is_new`: the store does not know the cluster yet."""

    def __init__(self, limits: Limits | None = None, *, election_timeout_ms: int = 1_000, is_new: bool = False) -> None:
        limits = limits or Limits()
        config = RaftConfig(node_id=1, limits=limits, election_timeout_ticks=election_timeout_ms // TICK_MS)
        self.raft = raft = Raft(config, SavedState(configuration=Configuration(frozenset({1, 2}))), min)
        raft.become_candidate()
        raft.durable_term, raft.durable_vote = raft.term, raft.vote
        raft.become_leader()
        self.storage = MemoryStorage(limits)
        self.store = self.storage.store
        if not is_new:
            self.store.cluster.create(BOOTSTRAP.command())
            for node_id in (1, 2):
                self.store.cluster.publish([PUBLISH_MEMBER, 0, *record_of(node_id)])
        self.own_record = record_of(1)
        self.forwarder = FakeForwarder()
        self.service = Service(
            raft=raft,
            state_machine=self.storage,
            forwarder=self.forwarder,
            limits=limits,
            bootstrap=BOOTSTRAP,
            own_record=lambda: self.own_record,
            first_read_context=100,
            draw_id=lambda: 77,
        )

    @property
    def proposed(self) -> list[Entry]:
        return [self.raft.log.entry(index + 1) for index in range(self.raft.log.last_index)]

    @property
    def contexts(self) -> list[int]:
        """Of all ReadIndex rounds that the service has asked for."""
        reads = self.raft.reads
        return [*self.raft.effects.reads_failed, *(context for _, context in reads.waiting), *reads.unasked]

    def follow(self, leader: int, *, quorum_contact: bool = True) -> None:
        """The service is not told."""
        self.raft.become_follower(self.raft.term, leader)
        self.raft.received_tick = {2: self.raft.ticks} if quorum_contact else {}

    def step(self, now_ms: int) -> None:
        """A turn with all steps."""
        self.service.run_queue.schedule()
        self.service.step(now_ms)

    def apply_next(self) -> None:
        """The oldest proposed entry that is not applied takes effect."""
        entry = self.raft.log.entry(self.store.applied_index + 1)
        self.service.on_applied(entry, self.store.apply(entry))

    def fill(self, values: dict[bytes, bytes]) -> "Bench":
        """Keys that are there without an entry."""
        self.store._mvcc.put_all([[0, 0, key, value, 0, 0] for key, value in values.items()])
        self.store._mvcc.events.clear()
        return self


def with_big_value() -> Bench:
    return Bench().fill({b"big": b"v" * 600_000})


def with_long_range(steps: int) -> Bench:
    """`range_group` takes this many steps."""
    return Bench().fill({b"r%06d" % number: b"" for number in range((steps - 1) * HEAD_ITEMS_PER_STEP + 1)})


def range_group(sink: ResponseRecorder) -> Group:
    return Group(sink, [1], [[RANGE, 0, b"r", b"s", 0, 0, 0, 0, 0, 0, 0, 0]], deadline_ms=1_000_000)
