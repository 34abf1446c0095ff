"""Server-side waits: answered once, with the records of the revision at which the condition held."""

from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import ShuttingDown
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.protocol import WAIT
from raftkv.wire.watching import UNTIL_CHANGED, UNTIL_DELETED, UNTIL_DIFFERS, UNTIL_EXISTS
from tests.support.line_count import lines_of
from tests.unit.server.store.stores import LIMITS, Driver, delete, put, txn


class Bench:
    def __init__(self) -> None:
        self.driver = Driver(MemoryKeyspace())
        self.hub = WatchHub(Limits())
        self.driver.store.attach_watch_hub(self.hub)
        self.answers: list[Any] = []

    def wait(self, condition: int, *keys: bytes, every: bool = True, revision: int = 0, deadline_ms: int = 1000) -> Any:
        return self.hub.waits.add([WAIT, condition, every, list(keys), revision], self.answers.append, deadline_ms)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_a_condition_that_already_holds_is_answered_at_once(bench: Bench) -> None:
    bench.driver.apply(put(b"a", b"1"))
    assert bench.wait(UNTIL_EXISTS, b"a") is None
    assert bench.wait(UNTIL_DELETED, b"b") is None
    assert bench.answers == [[0, 2, [[b"a", 2, 2, 1, 0, b"1"]]], [0, 2, [None]]]
    assert len(bench.hub.waits) == 0


def test_all_and_any(bench: Bench) -> None:
    bench.wait(UNTIL_EXISTS, b"a", b"b")
    bench.driver.apply(put(b"a"))
    assert bench.answers == []
    bench.driver.apply(delete(b"a"))
    bench.driver.apply(put(b"b"))
    assert bench.answers == [], "both at the same time"
    bench.driver.apply(put(b"a"))
    assert [items[0] for items in bench.answers[0][2]] == [b"a", b"b"]
    bench.wait(UNTIL_EXISTS, b"x", b"y", every=False)
    bench.driver.apply(put(b"y"))
    assert [items and items[0] for items in bench.answers[1][2]] == [None, b"y"]


def test_differs_means_written_or_gone_after_a_revision(bench: Bench) -> None:
    bench.driver.apply(put(b"a"))
    bench.driver.apply(put(b"b"))
    bench.wait(UNTIL_DIFFERS, b"a", b"b", every=False, revision=3)
    assert bench.answers == []
    bench.driver.apply(delete(b"a"))
    assert bench.answers[0][2][0] is None
    bench.wait(UNTIL_DIFFERS, b"a", b"b", every=False, revision=4)
    assert bench.answers[1][1] == 4, "gone already"
    bench.wait(UNTIL_DIFFERS, b"b", revision=4)
    bench.driver.apply(put(b"b", b"2"))
    assert bench.answers[2][1] == 5


def test_changed_means_written_after_a_revision(bench: Bench) -> None:
    bench.driver.apply(put(b"a"))
    bench.wait(UNTIL_CHANGED, b"a", revision=2)
    bench.driver.apply(delete(b"a"))
    assert bench.answers == []
    bench.driver.apply(put(b"a", b"2"))
    assert bench.answers == [[0, 4, [[b"a", 4, 4, 1, 0, b"2"]]]]


def test_deleted(bench: Bench) -> None:
    bench.driver.apply(put(b"a"), put(b"b"))
    bench.wait(UNTIL_DELETED, b"a", b"b")
    bench.driver.apply(delete(b"a"))
    assert bench.answers == []
    bench.driver.apply(delete(b"b"))
    assert bench.answers == [[0, 5, [None, None]]]


def test_conditions_are_checked_after_each_revision_not_within_one(bench: Bench) -> None:
    bench.wait(UNTIL_EXISTS, b"a")
    bench.driver.apply(txn([], [put(b"a"), txn([], [delete(b"b")], [])], []), delete(b"a"))
    assert bench.answers == [[0, 2, [[b"a", 2, 2, 1, 0, b"v"]]]]
    bench.driver.apply(put(b"b"))
    bench.wait(UNTIL_DELETED, b"b")
    bench.driver.apply(txn([], [delete(b"b", b"\0"), put(b"b")], []))
    assert len(bench.answers) == 1


def test_a_deadline_or_shutdown_answers_a_wait_once(bench: Bench) -> None:
    bench.wait(UNTIL_EXISTS, b"a", deadline_ms=10)
    bench.wait(UNTIL_EXISTS, b"a", deadline_ms=20)
    bench.hub.waits.expire(9)
    assert bench.answers == []
    bench.hub.waits.expire(10)
    assert [answer[1] for answer in bench.answers] == ["deadline_exceeded"]
    bench.hub.waits.fail_all(ShuttingDown())
    assert [answer[1] for answer in bench.answers] == ["deadline_exceeded", "shutting_down"]
    bench.driver.apply(put(b"a"))
    assert len(bench.answers) == 2
    assert not bench.hub.is_active


def test_the_end_of_one_wait_takes_no_longer_among_thousands(bench: Bench) -> None:
    steps = []
    for now_ms, first, last in ((10, 0, 10), (11, 10, 5_000)):
        for number in range(first, last):
            bench.hub.waits.add([WAIT, UNTIL_EXISTS, True, [b"%d" % number], 0], bench.answers.append, 10 + number)
        steps.append(lines_of(bench.hub.waits.expire, now_ms))
    assert steps[1] < 2 * steps[0]
    assert len(bench.answers) == 2


def test_waits_that_were_answered_take_no_memory_until_their_deadline(bench: Bench) -> None:
    for _ in range(5_000):
        wait = bench.hub.waits.add([WAIT, UNTIL_EXISTS, True, [b"a"], 0], bench.answers.append, 1_000_000)
        bench.hub.waits.remove(wait)
    assert len(bench.hub.waits._deadlines) < 2_000


def test_a_removed_wait_is_not_answered(bench: Bench) -> None:
    wait = bench.wait(UNTIL_EXISTS, b"a", b"a")
    bench.hub.waits.remove(wait)
    bench.hub.waits.remove(wait)
    bench.driver.apply(put(b"a"))
    assert bench.answers == []


def test_a_thousand_waiters_are_answered_by_one_write(bench: Bench) -> None:
    for _ in range(1000):
        bench.wait(UNTIL_EXISTS, b"go")
    bench.driver.apply(put(b"go"))
    assert len(bench.answers) == 1000


def test_ranks_that_wait_for_the_same_keys_share_the_work(bench: Bench) -> None:
    """Each of them is answered, or ends, by itself."""
    keys = [b"%d" % number for number in range(500)]
    bench.driver.apply(put(keys[0]))
    for missing in (keys[1:], []):
        steps = [lines_of(bench.wait, UNTIL_EXISTS, *keys) for _ in range(3)]
        assert max(steps[1:]) < steps[0] / 20
        if missing:
            (first, *_) = bench.hub.waits.pending
            bench.hub.waits.remove(first)
            bench.driver.apply(*map(put, missing))
        assert len(bench.answers) == (2 if missing else 5)
    assert [kv[0] for kv in bench.answers[-1][2]] == keys
    bench.driver.apply(put(keys[0], b"new"))
    bench.wait(UNTIL_EXISTS, *keys)
    assert bench.answers[-1][2][0][5] == b"new"


def test_waits_are_checked_again_with_a_new_store(bench: Bench) -> None:
    bench.wait(UNTIL_EXISTS, b"a")
    other = Driver(MemoryKeyspace())
    other.apply(put(b"a"))
    other.commit()
    bench.driver.store.close()
    Store.open(other.store.keyspace, LIMITS).attach_watch_hub(bench.hub)
    assert [answer[0] for answer in bench.answers] == [0]
