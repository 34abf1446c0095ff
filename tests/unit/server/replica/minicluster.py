"""Three members in one process: the real Raft, Replica, Service and Store on a journal, a network and a clock that the
test turns by hand.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, Callable

from raftkv.common.limits import Limits
from raftkv.errors import Diverged, RaftKVError
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.messages import Configuration, Entry, HardState, Message, SnapshotMeta
from raftkv.server.raft.node import Raft
from raftkv.server.replica.ports import SnapshotReader
from raftkv.server.replica.replica import Replica
from raftkv.server.replica.service import Service
from raftkv.server.replica.system_proposals import BootstrapRecord
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.settings import settings_of
from tests.support.memory_snapshots import SnapshotBytesReader, SnapshotBytesReceiver, dump_memory

TICK_MS = 25


class HandJournal:
    """Saves become durable when the test says so (or at once)."""

    def __init__(self) -> None:
        self.automatic = True
        self.saves: list[tuple[HardState | None, list[Entry], SnapshotMeta | None]] = []
        self.compacted_to = 0
        self.reported = 0

    def save(self, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None) -> int:
        self.saves.append((hard_state, list(entries), snapshot))
        return len(self.saves)

    def sync(self) -> None:
        """`Member.pump` reports the saves."""

    def compact(self, index: int, term: int) -> None:
        self.compacted_to = index


class MemoryStorage:
    """The state machine port on the in-memory store; snapshots are made and installed at the next turn."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.watches = WatchHub(limits)
        self.store = Store.open(MemoryKeyspace(), limits)
        self.store.attach_watch_hub(self.watches)
        self.refusal: RaftKVError | None = None
        self.member: Member | None = None
        self._receiver: SnapshotBytesReceiver | None = None
        self.later: deque[Any] = deque()

    @property
    def durable_applied_index(self) -> int:
        return self.store.durable_applied_index

    def commit(self) -> None:
        job = self.store.start_commit()
        if job is not None:
            job.run()
            self.store.finish_commit(job)
            if self.member is not None:
                self.member.service.run_queue.schedule()

    def begin_snapshot(self, configuration: Configuration) -> None:
        self.later.append(lambda: self._made(configuration))

    def _made(self, configuration: Configuration) -> None:
        assert self.member is not None
        self.commit()
        keyspace = self.store.keyspace
        assert isinstance(keyspace, MemoryKeyspace)
        data, made = dump_memory(keyspace)
        meta = SnapshotMeta(
            made.index, made.term, configuration, made.size_bytes, made.checksum, snapshot_id=made.index
        )
        reader: SnapshotReader = SnapshotBytesReader(data, meta)
        self.member.replica.on_snapshot_made(reader)

    def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        if self._receiver is None or self._receiver.meta.snapshot_id != meta.snapshot_id:
            self._receiver = SnapshotBytesReceiver(meta)
        return self._receiver.write(offset, data)

    def begin_install(self, meta: SnapshotMeta) -> None:
        self.later.append(lambda: self._installed(meta))

    def _installed(self, meta: SnapshotMeta) -> None:
        assert self._receiver is not None
        assert self.member is not None
        self.store.close()
        self.store = Store.open(self._receiver.finish(), self._limits)
        self.store.attach_watch_hub(self.watches)
        self.member.replica.on_snapshot_installed(meta, ok=True)


class Member:
    """One of the three; also its Network and Forwarder."""

    def __init__(self, cluster: "MiniCluster", node_id: int, limits: Limits) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.version = "1"
        self.diverged: Diverged | None = None
        self.journal = HandJournal()
        self.storage = MemoryStorage(limits)
        self.storage.member = self
        members = frozenset(cluster.ids)
        config = RaftConfig(node_id=node_id, limits=limits, tick_ms=TICK_MS, name_of="n{}".format)
        self.raft = Raft(config, SavedState(configuration=Configuration(members)), lambda low, high: low + node_id % 3)
        self.service = Service(
            raft=self.raft,
            state_machine=self.storage,
            forwarder=self,
            limits=limits,
            bootstrap=BootstrapRecord(
                9, "mini", [(i, f"n{i}", f"n{i}:2380") for i in cluster.ids], settings_of(limits)
            ),
            own_record=lambda: [
                node_id,
                f"n{node_id}",
                node_id,
                f"n{node_id}:2379",
                f"n{node_id}:2380",
                self.version,
                0,
            ],
            first_read_context=node_id * 1_000_000,
            draw_id=iter(range(100 + node_id, 10_000, 10)).__next__,
        )
        self.replica = Replica(
            raft=self.raft,
            journal=self.journal,
            network=self,
            state_machine=self.storage,
            limits=limits,
            listener=self.service,
        )

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            self.cluster.post(self.node_id, message.target, lambda member, m=message: member.replica.receive([m]))

    def forward(self, request_id: int, target: int, payload: bytes) -> bool:
        source = self.node_id
        self.cluster.post(source, target, lambda member: member.service.on_forward(request_id, source, payload))
        return True

    def answer(self, request_id: int, target: int, payload: bytes) -> None:
        self.cluster.post(self.node_id, target, lambda member: member.service.on_forward_answer(request_id, payload))

    def tick(self) -> None:
        """What the loop does once per tick; a member that has diverged is gone."""
        try:
            self.replica.compare_digests()
        except Diverged as error:
            self.diverged = error
            del self.cluster.members[self.node_id]
            return
        self.raft.tick()
        self.service.tick(self.cluster.now_ms)

    def turn(self) -> None:
        """What the loop does once per turn."""
        while self.storage.later:
            self.storage.later.popleft()()
        if self.journal.automatic and len(self.journal.saves) > self.journal.reported:
            self.journal.reported = len(self.journal.saves)
            self.replica.on_journal_saved(self.journal.reported)
        self.replica.turn(self.cluster.now_ms)

    def expect_rest(self) -> None:
        """The member says that it has no work. Then a further turn must change nothing, or it has forgotten some."""
        before = self._waiting()
        self.service.run_queue.schedule()
        self.service.step(self.cluster.now_ms)
        assert not self.raft.has_effects, "it proposed an entry or started a round that it had not announced"
        assert self._waiting() == before, "it had something to answer, and had not announced it"

    def _waiting(self) -> tuple[int, ...]:
        """What waits in each queue of the service."""
        service, hub = self.service, self.storage.watches
        return (
            len(service._write_queue),
            len(service._proposed_writes),
            service._pending_reads.pending_commands,
            service._read_executor.pending_commands,
            service._lessor.pending_commands,
            len(service.watch_service.openings),
            len(hub.waits),
            sum(map(len, hub._progress_requests.values())),
            hub.events_delivered,
        )


class MiniCluster:
    """Members, a wire with cuts, and time."""

    def __init__(self, limits: Limits | None = None, size: int = 3) -> None:
        self.ids = list(range(1, size + 1))
        self.now_ms = 1_000
        self.cut: set[int] = set()
        self.on_message: Callable[[], None] = lambda: None
        self._wire: deque[tuple[int, int, Any]] = deque()
        self.members = {node_id: Member(self, node_id, limits or Limits()) for node_id in self.ids}

    def post(self, source: int, target: int, deliver: Any) -> None:
        if source not in self.cut and target not in self.cut and target in self.members:
            self._wire.append((source, target, deliver))
            self.on_message()

    def settle(self, stop: Callable[[], bool] = lambda: False, *, only_busy: bool = False) -> None:
        """Turn until nothing is on the way, or until `stop` right after a message, within the turn that it came in.

        Like the loop, a member turns if it got something or says that it has work. `only_busy`: none got a request.
        """
        turning = set(self.members if not only_busy else ())
        for _ in range(10_000):
            for _ in range(len(self._wire)):
                _, target, deliver = self._wire.popleft()
                deliver(self.members[target])
                turning.add(target)
                if stop():
                    return
            for node_id, member in self.members.items():
                if node_id in turning or self._is_busy(member):
                    member.turn()
            turning.clear()
            if not self._wire and not any(self._is_busy(member) for member in self.members.values()):
                for member in self.members.values():
                    member.expect_rest()
                return
        raise AssertionError("the cluster does not come to rest")

    def turn_once(self) -> None:
        """Deliver the messages that are on the way, and give each member one turn."""
        for _ in range(len(self._wire)):
            _, target, deliver = self._wire.popleft()
            deliver(self.members[target])
        for member in self.members.values():
            member.turn()

    @staticmethod
    def _is_busy(member: Member) -> bool:
        unreported = member.journal.automatic and len(member.journal.saves) > member.journal.reported
        return bool(unreported or member.storage.later or member.service.run_queue.due or member.raft.has_effects)

    def pass_time(self, milliseconds: int) -> None:
        for _ in range(milliseconds // TICK_MS):
            self.now_ms += TICK_MS
            for member in list(self.members.values()):
                member.tick()
            self.settle(only_busy=True)

    def elect(self) -> Member:
        for _ in range(400):
            self.pass_time(TICK_MS)
            leaders = [m for m in self.members.values() if m.raft.role == "leader" and m.node_id not in self.cut]
            is_founded = not any(m.service.no_store for m in self.members.values() if m.node_id not in self.cut)
            if leaders and leaders[-1].raft.committed_in_term and is_founded:
                return leaders[-1]
        raise AssertionError("no leader within ten seconds")

    def followers(self) -> list[Member]:
        return [member for member in self.members.values() if member.raft.role != "leader"]
