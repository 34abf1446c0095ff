"""A write-ahead log and a plain model of its content, shared by the property tests of the log."""

from dataclasses import dataclass, field, replace

from raftkv.common.limits import Limits
from raftkv.server.raft.messages import Entry, HardState
from raftkv.server.wal.recovery import Recovered
from raftkv.server.wal.wal import Wal
from tests.support.fakedisk import FakeDisk
from tests.unit.server.wal.logs import DIRECTORY, IDENTITY, entries, entry, reopen, snapshot

SMALL = Limits(wal_segment_bytes=1536)


@dataclass(frozen=True)
class Model:
    """The log as plain data."""

    hard_state: tuple[int, int, int] = (0, 0, 0)
    start: tuple[int, int] = (0, 0)
    entries: tuple[tuple[int, int, bytes], ...] = ()

    @property
    def last_index(self) -> int:
        return self.start[0] + len(self.entries)

    def with_entries(self, new: list[Entry]) -> "Model":
        kept = self.entries[: new[0].index - self.start[0] - 1]
        return replace(self, entries=kept + tuple((item.index, item.term, item.data) for item in new))

    def compacted(self, index: int, term: int) -> "Model":
        return replace(self, start=(index, term), entries=self.entries[index - self.start[0] :])


def model_of(found: Recovered) -> Model:
    hard_state = found.hard_state
    return Model(
        (hard_state.term, hard_state.vote, hard_state.commit),
        (found.log_start_index, found.log_start_term),
        tuple((item.index, item.term, item.data) for item in found.entries),
    )


@dataclass
class CheckedWal:
    """Writes to a log and keeps a model of its content: `acknowledged`, or one of `possible` while a sync is
    unfinished.
    """

    disk: FakeDisk = field(default_factory=FakeDisk)
    wal: Wal = field(init=False)
    written: Model = Model()
    possible: list[Model] = field(default_factory=lambda: [Model()])  # the first is what was acknowledged

    def __post_init__(self) -> None:
        self.wal = Wal.create(self.disk, DIRECTORY, IDENTITY, SMALL)

    def save(self, new: list[Entry], hard_state: HardState | None = None) -> None:
        if hard_state is not None:
            self.written = replace(self.written, hard_state=(hard_state.term, hard_state.vote, hard_state.commit))
        if new:
            self.written = self.written.with_entries(new)
        self.wal.write(hard_state, new, None)

    def restore(self, index: int, term: int) -> None:
        self.written = replace(self.written, start=(index, term), entries=())
        self.wal.write(None, [], snapshot(index, term))

    def sync(self) -> None:
        term, vote, _ = self.written.hard_state  # their copy is written first (wal/vote.py)
        self.possible += [replace(model, hard_state=(term, vote, model.hard_state[2])) for model in self.possible]
        self.possible.append(self.written)
        self.wal.sync()
        self.possible = [self.written]

    def compact(self, index: int) -> None:
        """Up to `index`, if it is durable; else nothing."""
        acknowledged = self.possible[0]
        if not max(acknowledged.start[0], self.written.start[0]) < index <= acknowledged.last_index:
            return
        term = acknowledged.entries[index - acknowledged.start[0] - 1][1]
        if self.written.last_index < index or self.written.entries[index - self.written.start[0] - 1][1] != term:
            return  # what is being replaced was not committed
        if self.written.start != acknowledged.start:
            return  # An unsynced snapshot has replaced the log, so none of its entries is durable.
        self.possible += [model.compacted(index, term) for model in self.possible]
        self.wal.compact(index, term)
        if self.wal.log_start_index == index:  # else the disk is full, and the mark has to wait
            self.possible = [model for model in self.possible if model.start[0] >= index]
            self.written = self.written.compacted(index, term)

    def reopen_and_check(self) -> None:
        """A new process, after a kill or a power loss."""
        self.wal, found = reopen(self.disk, SMALL)
        assert found.identity == IDENTITY
        assert model_of(found) in self.possible
        self.written = model_of(found)
        self.possible = [self.written]


def run_example(checked: CheckedWal) -> None:
    """An example with all operations; it ends with an acknowledged sync."""
    checked.save(entries(1, 5), HardState(1, 7, 0))
    checked.sync()
    for index in range(6, 20):
        checked.save([entry(index, size_bytes=150)], HardState(1, 7, index - 1))
        checked.sync()
    checked.compact(9)
    checked.save(entries(15, 17, term=2, size_bytes=90), HardState(2, 3, 14))
    checked.save(entries(17, 18, term=3), HardState(3, 0, 14))
    checked.sync()
    checked.save([entry(19, term=3, size_bytes=2500)])
    checked.sync()
    checked.compact(16)
    checked.restore(100, 4)
    checked.save(entries(101, 110, term=4), HardState(4, 7, 101))
    checked.sync()
    for index in range(111, 120):
        checked.save([entry(index, term=4, size_bytes=150)])
        checked.sync()
    checked.compact(105)
    checked.save(entries(120, 121, term=4), HardState(4, 7, 119))
    checked.sync()


def finished_example() -> CheckedWal:
    checked = CheckedWal()
    run_example(checked)
    checked.disk.kill()
    return checked
