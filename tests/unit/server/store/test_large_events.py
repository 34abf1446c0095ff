"""Watches and waits of large values: a step does little, and memory does not grow with the keys or the watchers."""

from itertools import pairwise

import pytest

from raftkv.common.limits import KIB, Limits
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.watch import delivery, waits
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import COMPACT, LEASE_GRANT, LEASE_REVOKE
from raftkv.wire.protocol import WAIT, WATCH_CREATE
from raftkv.wire.watching import UNTIL_CHANGED, UNTIL_EXISTS, WATCH_PREV_KV
from tests.unit.server.store.stores import Driver, put
from tests.unit.server.store.watching import RecordingSink

VALUE = b"v" * 100 * KIB
KEYS = [b"k%02d" % number for number in range(60)]


class Bench(Driver):
    def __init__(self):
        super().__init__(MemoryKeyspace())
        self.hub, self.sink, self.has_room = WatchHub(Limits()), RecordingSink(), True
        self.hub.has_room = self.hub.waits.has_room = lambda: self.has_room
        self.store.attach_watch_hub(self.hub)
        self.answers = []

    def watch(self, tag, key, end=b"", start=0, flags=0):
        return self.hub.create([WATCH_CREATE, key, end, start, flags], self.sink, tag)[0]

    def wait(self, *keys, until=UNTIL_EXISTS, revision=0):
        return self.hub.waits.add([WAIT, until, True, list(keys), revision], self.answers.append, 1_000)

    def settle(self, after_step=lambda: None):
        for _ in range(1_000):
            if not self.hub.has_backlog:
                return
            self.hub.waits.step()
            self.hub.step()
            after_step()
        raise AssertionError("the hub does not come to rest")


@pytest.fixture
def bench():
    return Bench()


@pytest.mark.parametrize("ranges", [[(b"k", b"l")], [(key, b"") for key in KEYS]], ids=["one range", "each key"])
def test_the_end_of_a_lease_reads_few_previous_values_at_a_time(bench, ranges, monkeypatch):
    monkeypatch.setattr(delivery, "QUEUED_PREV_BYTES_MAX", 10 * len(VALUE))
    bench.apply([LEASE_GRANT, 0, 7, 60_000], *(put(key, VALUE, lease=7) for key in KEYS))
    for tag, (key, end) in enumerate(ranges):
        bench.watch(tag, key, end, flags=WATCH_PREV_KV)
    reads, get_at = [0], Mvcc.get_at

    def counted(*arguments):
        reads[-1] += 1
        return get_at(*arguments)

    monkeypatch.setattr(Mvcc, "get_at", counted)
    bench.apply([LEASE_REVOKE, 0, 7])
    reads.append(0)
    bench.settle(lambda: reads.append(0))
    assert max(reads) <= 11
    events = [event for tag in range(len(ranges)) for event in bench.sink.events[tag]]
    assert [(kv[0], prev[5]) for _, kv, prev in events] == [(key, VALUE) for key in KEYS]
    assert not any(bench.sink.promised.values()), "each watcher knows that the revision is complete"


def test_the_ranges_around_one_key_do_not_each_keep_a_batch(bench):
    watchers = [bench.watch(tag, b"k", b"l%d" % (tag // 2)) for tag in range(200)]
    bench.apply(put(b"k", VALUE))
    kept = []
    bench.settle(lambda: kept.append(len({watcher.watched for watcher in watchers if watcher.watched.batches})))
    assert len(kept) > 1
    assert max(kept) <= 1
    assert all(bench.sink.keys(tag) == [b"k"] for tag in range(200))
    assert bench.sink.batches[0][0] is bench.sink.batches[1][0], "watchers of one range share it"


def test_large_events_wait_for_room_and_small_ones_pass_them(bench):
    bench.has_room = False
    bench.watch(1, b"large")
    bench.watch(2, b"small")
    bench.apply(put(b"large", VALUE), put(b"small"), put(b"large", b"later"))
    bench.watch(3, b"large", start=1)
    bench.watch(4, b"small", start=1)
    bench.settle()
    assert set(bench.sink.events) == {2, 4}
    bench.has_room = True
    bench.settle()
    for tag in (1, 3):
        assert [kv[5] for _, kv, _ in bench.sink.events[tag]] == [VALUE, b"later"]


@pytest.mark.parametrize(("value", "step_bytes"), [(VALUE, 10 * len(VALUE)), (b"v", 20 * KIB)], ids=["large", "small"])
@pytest.mark.parametrize("conditions", [1, 50])
def test_many_waits_of_one_key_are_answered_in_steps_as_of_their_revision(
    bench, value, step_bytes, conditions, monkeypatch
):
    monkeypatch.setattr(waits, "STEP_BYTES", step_bytes)
    bench.apply(*[put(b"other")] * conditions)
    for number in range(50):
        bench.wait(b"k", until=UNTIL_CHANGED, revision=number % conditions)
    revision = bench.apply(put(b"k", value), put(b"k", b"later"))[0][1]
    counts = [0, len(bench.answers)]
    bench.settle(lambda: counts.append(len(bench.answers)))
    assert max(after - before for before, after in pairwise(counts)) <= 10
    assert bench.answers == [[0, revision, [[b"k", revision, revision, 1, 0, value]]]] * 50
    assert len(set(map(id, bench.answers))) == conditions, "equal waits share their answer"
    assert not bench.hub.is_active


def test_large_answers_to_waits_wait_for_room_and_small_ones_pass_them(bench):
    bench.has_room = False
    bench.wait(b"large")
    bench.apply(put(b"large", VALUE), put(b"small"))
    bench.wait(b"large")
    bench.hub.waits.remove(bench.wait(b"large"))
    bench.wait(b"small")
    bench.settle()
    assert len(bench.answers) == 1
    bench.has_room = True
    bench.settle()
    assert [answer[2][0][5] for answer in bench.answers] == [b"v", VALUE, VALUE]


def test_a_wait_whose_answer_is_compacted_while_it_waits_for_room_can_be_repeated(bench):
    bench.has_room = False
    bench.wait(b"large")
    bench.apply(put(b"large", VALUE), put(b"large"))
    bench.apply([COMPACT, 0, bench.store.revision])
    bench.has_room = True
    bench.settle()
    assert [answer[1] for answer in bench.answers] == ["overloaded"]
