"""Members compare their content: the one that differs from a quorum stops, and nobody else, whatever is written
meanwhile.
"""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.errors import Diverged, RaftKVError
from raftkv.server.raft.messages import Configuration
from raftkv.server.storage.comparison import Comparison
from raftkv.server.store.keyspace.keyspace import HEAD, LOG, TableChange
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.wire.commands import COMPACT
from tests.support.member_loop import Run
from tests.unit.server.store.stores import Driver, delete, put

KEYS = [b"k%04d" % number for number in range(1_500)]
WAYS = {
    "value": lambda record: record[:-1] + b"x",
    "missing": lambda record: None,
}


class Members:
    """Stores that apply the same, and commit and compact when they like."""

    def __init__(self, count: int, *, seed: int = 1) -> None:
        self.draw = random.Random(seed)
        self.drivers = [Driver(MemoryKeyspace()) for _ in range(count)]
        self.away: set[int] = set()
        configuration = Configuration(voters=frozenset(range(count)))
        self.comparisons = [
            Comparison(self.storage(number), number, lambda: configuration, self.ask) for number in range(count)
        ]

    def storage(self, number: int) -> Any:
        return SimpleNamespace(store=self.drivers[number].store, refusal=None)

    async def ask(self, member: int, revision: int, place: bytes) -> tuple[int, bytes] | None:
        try:
            return None if member in self.away else self.comparisons[member].answer(revision, place)
        except RaftKVError:
            return None

    def write(self, times: int) -> None:
        for _ in range(times):
            key = self.draw.choice(KEYS)
            command = delete(key) if self.draw.random() < 0.2 else put(key, self.draw.randbytes(40))
            if self.draw.random() < 0.01:
                command = [COMPACT, 0, self.drivers[0].store.revision - self.draw.randrange(50)]
            for driver in self.drivers:
                driver.apply(command)
                if self.draw.random() < 0.02:
                    driver.commit()
                if driver.store.compaction.has_work and self.draw.random() < 0.3:
                    driver.store.compaction.step()

    def commit(self) -> None:
        for driver in self.drivers:
            driver.apply(put(b"last"))
            driver.commit()

    async def compare(self, steps: int) -> set[int]:
        """The members that stop."""
        stopped = set()
        for _ in range(steps):
            for number in {*range(len(self.drivers))} - self.away - stopped:
                try:
                    await self.comparisons[number].step(self.drivers[number].store.revision)
                except Diverged:
                    stopped.add(number)
        return stopped


@pytest.mark.parametrize("seed", range(2))
def test_equal_members_go_on(run: Run, seed: int) -> None:
    async def scenario() -> None:
        members = Members(3, seed=seed)
        for _ in range(25):
            members.write(50)
            assert await members.compare(2) == set()

    run(scenario())


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("count", [3, 5])
def test_the_member_with_other_content_stops(run: Run, way: str, count: int) -> None:
    async def scenario() -> None:
        members = Members(count)
        members.write(1_000)
        members.commit()
        keyspace: Any = members.drivers[1].store.keyspace
        key = next(key for key in KEYS[1000:] if keyspace.get(HEAD, key))
        record = WAYS[way](keyspace.get(HEAD, key))
        keyspace.commit([TableChange(HEAD, [(key, record)]) if record else TableChange(HEAD, deletes=[key])])
        keyspace.renew()
        if count == 3:
            members.away = {0}
            assert await members.compare(10) == set(), "nobody can say which of the two is right"
            members.away = set()
        assert await members.compare(30) == {1}

    run(scenario())


def test_history_is_compared(run: Run) -> None:
    async def scenario() -> None:
        members = Members(3)
        members.write(1_000)
        members.commit()
        keyspace: Any = members.drivers[2].store.keyspace
        page, value = keyspace.window(LOG, b"", None, 100, 10**6).items[-1]
        keyspace.commit([TableChange(LOG, [(page, value[:-1] + b"x")])])
        keyspace.renew()
        assert await members.compare(40) == {2}

    run(scenario())


def created(second: int, size_bytes: int = 100, count: int = 700) -> list[Any]:
    return [put(b"m/%04d/%04d" % (second, number), b"x" * size_bytes) for number in range(count)]


LOADS = {
    "overwrites": lambda second: [put(b"m/%d" % (number % 50)) for number in range(700)],
    "a growing prefix": created,
    "a queue": lambda second: [*created(second), delete(b"m/", b"m/%04d" % (second - 1))],
    "a queue of large values": lambda second: [*created(second, 30_000, 4), delete(b"m/", b"m/%04d" % (second - 1))],
}
"""What clients write in one second. Each is more than a piece."""


@pytest.mark.parametrize("key", [b"a", b"z"], ids=["before the load", "behind the load"])
@pytest.mark.parametrize("load", LOADS)
def test_keys_are_compared_again_at_any_write_rate(run: Run, load: str, key: bytes) -> None:
    """The key is changed after it could be compared once.

    All stores commit between the choice of a revision and its comparison.
    """

    async def scenario() -> None:
        members = Members(3)
        store = members.drivers[1].store
        for driver in members.drivers:
            driver.apply(put(b"a"), put(b"z"))
        with pytest.raises(Diverged):  # noqa: PT012
            for second in range(1, 30):
                revision = store.revision
                for driver in members.drivers:
                    driver.apply(*LOADS[load](second))
                    driver.commit()
                await members.comparisons[1].step(revision)
                if second == 4:
                    store.keyspace.commit([TableChange(HEAD, [(key, store.keyspace.get(HEAD, key)[:-1] + b"x")])])
                    store.keyspace.renew()
        assert second > 4

    run(scenario())


def test_history_is_compared_while_compaction_overtakes_the_walk(run: Run) -> None:
    async def scenario() -> None:
        members = Members(3)
        store = members.drivers[1].store
        with pytest.raises(Diverged):  # noqa: PT012
            for _ in range(3):
                for driver in members.drivers:
                    value = b"other" if driver.store is store else b"right"
                    driver.apply([COMPACT, 0, driver.store.revision], put(b"key", value), put(b"key"))
                await members.comparisons[1].step(store.revision)

    run(scenario())
