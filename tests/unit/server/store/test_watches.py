"""The watch hub on a real store: which events a watch gets, and what happens to slow watchers."""

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import Compacted, InvalidRequest, Overloaded, ShuttingDown
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.store.watch import delivery as watches
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.wire.commands import COMPACT, prefix_range_end
from raftkv.wire.protocol import WATCH_CREATE
from raftkv.wire.watching import NO_DELETE, NO_PUT, WATCH_PREV_KV, WATCH_PROGRESS_NOTIFY
from tests.unit.server.store.stores import Driver, delete, put, txn
from tests.unit.server.store.watch_bench import LIMITS, Bench
from tests.unit.server.store.watching import RecordingSink


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_key_prefix_range_and_everything(bench: Bench) -> None:
    key, prefix = bench.watch(b"a/1"), bench.watch(b"a/", prefix_range_end(b"a/"))
    ranged, everything, empty_key = bench.watch(b"a/2", b"c"), bench.watch(b"\0", b"\0"), bench.watch(b"", b"\0")
    bench.apply(put(b"a/1"), put(b"a/2"), put(b"b"), put(b"c"), delete(b"a/1"))
    heard = {tag: bench.sink.keys(tag) for tag in (key, prefix, ranged, everything, empty_key)}
    assert heard == {
        key: [b"a/1", b"a/1"],
        prefix: [b"a/1", b"a/2", b"a/1"],
        ranged: [b"a/2", b"b"],
        everything: [b"a/1", b"a/2", b"b", b"c", b"a/1"],
        empty_key: [b"a/1", b"a/2", b"b", b"c", b"a/1"],
    }
    assert bench.sink.events[key] == [[0, [b"a/1", 2, 2, 1, 0, b"v"], None], [1, [b"a/1", 0, 6, 0, 0, b""], None]]


def test_history_then_live_without_gap_or_duplicate(bench: Bench) -> None:
    for number in range(20):
        bench.driver.apply(put(b"k%d" % (number % 3), b"%d" % number))
        if number == 7:
            bench.driver.commit()
    tag = bench.watch(b"k", prefix_range_end(b"k"), start=3)
    assert bench.revision == 21
    bench.hub.step()
    bench.apply(put(b"k0"))
    assert bench.sink.revisions(tag) == list(range(3, 23))


def test_a_watch_from_a_future_revision_gets_no_earlier_events(bench: Bench) -> None:
    tag = bench.watch(b"k", start=5)
    for _ in range(6):
        bench.apply(put(b"k"))
    assert bench.sink.revisions(tag) == [5, 6, 7]


def test_invalid_watches_are_refused(bench: Bench) -> None:
    bench.apply(put(b"k"), put(b"k"), put(b"k"), [COMPACT, 0, 3])
    for start in (2, -1):
        with pytest.raises(Compacted) as refused:
            bench.watch(b"k", start=start)
        assert refused.value.details == {"compact_revision": 3}
    with pytest.raises(InvalidRequest, match="empty"):
        bench.watch(b"b", b"a")
    assert bench.sink.revisions(bench.watch(b"k", start=3)) == []
    bench.settle()
    assert bench.sink.revisions(bench.tag) == [3, 4]
    for _ in range(LIMITS.watchers_max - 1):
        bench.watch(b"k")
    with pytest.raises(Overloaded):
        bench.watch(b"k")


def test_a_delete_at_the_compacted_revision_is_still_delivered(bench: Bench) -> None:
    bench.apply(put(b"k"), delete(b"k"), [COMPACT, 0, 3])
    bench.driver.commit()
    while bench.driver.store.compaction.has_work:
        bench.driver.store.compaction.step()
    bench.driver.commit()
    assert bench.driver.store.compaction.done == 3
    tag = bench.watch(b"k", start=3)
    bench.settle()
    assert [event[0] for event in bench.sink.events[tag]] == [1]


def test_filters_and_previous_values(bench: Bench) -> None:
    bench.apply(put(b"k", b"old"))
    deletes, puts = bench.watch(b"k", flags=NO_PUT | WATCH_PREV_KV), bench.watch(b"k", flags=NO_DELETE | WATCH_PREV_KV)
    past = bench.watch(b"k", start=2, flags=WATCH_PREV_KV)
    bench.apply(put(b"k", b"new"), delete(b"k"))
    assert bench.sink.events[deletes] == [[1, [b"k", 0, 4, 0, 0, b""], [b"k", 2, 3, 2, 0, b"new"]]]
    assert bench.sink.events[puts] == [[0, [b"k", 2, 3, 2, 0, b"new"], [b"k", 2, 2, 1, 0, b"old"]]]
    assert [prev and prev[5] for _, _, prev in bench.sink.events[past]] == [None, b"old", b"new"]
    assert bench.watch(b"k", start=2) and not bench.settle()
    assert [prev for _, _, prev in bench.sink.events[bench.tag]] == [None, None, None]


def test_a_key_deleted_and_created_at_one_revision_has_no_previous_value(bench: Bench) -> None:
    """As in etcd: the deleted value comes with the delete event, not with the put."""
    tag = bench.watch(b"\0", b"\0", flags=WATCH_PREV_KV)
    bench.apply(put(b"k", b"old"), txn([], [delete(b"a", b"\0"), put(b"k", b"new")], []))
    past = bench.watch(b"\0", b"\0", start=2, flags=WATCH_PREV_KV)
    bench.settle()
    for heard in (tag, past):
        events = [(kind, kv[5], prev and prev[5]) for kind, kv, prev in bench.sink.events[heard]]
        assert events == [(0, b"old", None), (1, b"", b"old"), (0, b"new", None)]


def test_previous_values_are_those_before_the_revision_and_absent_once_compacted(bench: Bench) -> None:
    tag = bench.watch(b"\0", b"\0", flags=WATCH_PREV_KV)
    bench.apply(put(b"a", b"1"))
    bench.apply(txn([], [delete(b"a", b"\0"), put(b"b")], []))
    assert [(kind, kv[0], prev and prev[5]) for kind, kv, prev in bench.sink.events[tag]] == [
        (0, b"a", None),
        (1, b"a", b"1"),
        (0, b"b", None),
    ]
    bench.apply([COMPACT, 0, 3])
    late = bench.watch(b"\0", b"\0", start=3, flags=WATCH_PREV_KV)
    bench.settle()
    assert [prev for _, _, prev in bench.sink.events[late]] == [None, None]


def test_a_revision_arrives_in_one_batch_or_in_fragments(bench: Bench) -> None:
    tag = bench.watch(b"\0", b"\0")
    bench.apply(txn([], [put(b"a"), put(b"b")], []))
    (batch,) = bench.sink.batches[tag]
    assert (len(batch.events), batch.more, batch.revision) == (2, False, 2)
    bench.apply(txn([], [put(b"%d" % number, b"v" * 150) for number in range(6)], []))
    assert [(len(batch.events), batch.more) for batch in bench.sink.batches[tag][1:]] == [(3, True), (3, False)]


def test_a_revision_larger_than_the_queue_comes_whole(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "HISTORY_EVENTS_PER_STEP", 5)
    everything, first, other = bench.watch(b"\0", b"\0"), bench.watch(b"k00"), bench.watch(b"k", b"k03")
    bench.apply(txn([], [put(b"k%02d" % number) for number in range(31)], []))
    bench.apply(put(b"k00"), put(b"x"))
    assert bench.sink.revisions(everything) == [2] * 31 + [3, 4]
    assert bench.sink.revisions(first) == [2, 3]
    assert bench.sink.revisions(other) == [2, 2, 2, 3]
    assert not any(bench.sink.promised.values()), "every revision was ended"


def test_watchers_waiting_for_delivery_also_get_newer_events(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "DELIVERIES_PER_STEP", 1)
    first, second, third = bench.watch(b"k"), bench.watch(b"k"), bench.watch(b"k")
    bench.driver.apply(put(b"k"))
    bench.hub.step()
    bench.driver.apply(put(b"k"))
    bench.hub.step()
    bench.apply(put(b"k"))
    assert [bench.sink.revisions(tag) for tag in (first, second, third)] == [[2, 3, 4]] * 3


def test_an_event_for_many_watchers_is_delivered_in_short_steps(bench: Bench) -> None:
    bench.hub._limits = Limits()
    for _ in range(1_000):
        bench.watch(b"k", sink=RecordingSink())
    bench.driver.apply(put(b"k"))
    while (before := bench.hub.events_delivered) < 1_000:
        bench.hub.step()
        assert 0 < bench.hub.events_delivered - before <= 32


def test_a_slow_watcher_reads_history_and_delays_no_others(bench: Bench) -> None:
    slow = RecordingSink()
    slow.open = False
    slow_tag, quick_tag = bench.watch(b"\0", b"\0", sink=slow), bench.watch(b"\0", b"\0")
    for number in range(50):
        bench.apply(put(b"%d" % number))
        if number % 10 == 0:
            bench.driver.commit()
    assert bench.sink.revisions(quick_tag) == list(range(2, 52))
    assert slow.events == {} and bench.hub.lagging_count == 1
    slow.open, slow.batches_left = True, 1
    bench.settle()
    slow.batches_left = 1 << 30
    bench.apply(put(b"last"))
    assert slow.revisions(slow_tag) == list(range(2, 53))
    assert bench.hub.lagging_count == 0


def test_a_slow_watcher_is_cancelled_when_its_position_is_compacted(bench: Bench) -> None:
    bench.sink.open = False
    tag = bench.watch(b"k")
    bench.apply(put(b"k"), put(b"k"), put(b"k"))
    bench.apply([COMPACT, 0, 4])
    bench.sink.open = True
    bench.settle()
    assert bench.sink.events == {}
    assert bench.sink.canceled[tag].code == "compacted"
    assert bench.sink.canceled[tag].details == {"compact_revision": 4}
    assert bench.hub.count == 0


def test_a_cancelled_watch_gets_no_events(bench: Bench) -> None:
    tag = bench.watch(b"k")
    bench.driver.apply(put(b"k"))
    bench.hub.cancel(bench.watcher)
    bench.hub.cancel(bench.watcher)
    bench.apply(put(b"k"))
    assert bench.sink.events == {} and bench.hub.count == 0 and not bench.hub.is_active
    other = bench.watch(b"k")
    bench.hub.cancel_all(ShuttingDown())
    assert (list(bench.sink.canceled), tag) == ([other], 1)


def test_progress_is_sent_to_watches_that_want_it_and_are_up_to_date(bench: Bench) -> None:
    asked, silent = bench.watch(b"k", flags=WATCH_PROGRESS_NOTIFY), bench.watch(b"k")
    bench.hub.tick(999)
    assert bench.sink.progress == []
    bench.driver.apply(put(b"other"))
    bench.hub.tick(1000)
    assert bench.sink.progress == [(asked, 2)]
    bench.driver.apply(put(b"k"))
    bench.hub.tick(2000)
    assert bench.sink.progress == [(asked, 2)], "not before the event has gone out"
    bench.settle()
    bench.hub.tick(2900)
    assert bench.sink.progress == [(asked, 2)], "an event is a sign too"
    bench.hub.tick(3000)
    assert bench.sink.progress == [(asked, 2), (asked, 3)]
    assert silent in bench.sink.events


def test_a_progress_request_is_answered_after_all_earlier_events(bench: Bench) -> None:
    told: list[int] = []
    bench.watch(b"k", start=2)
    bench.hub.request_progress(bench.sink, told.append)
    bench.hub.step()
    assert told == [1]
    bench.sink.open = False
    bench.driver.apply(put(b"k"))
    bench.hub.step()
    bench.hub.request_progress(bench.sink, told.append)
    bench.hub.step()
    assert told == [1]
    bench.sink.open = True
    bench.settle()
    assert told == [1, 2]


def test_watches_continue_from_history_after_a_snapshot(bench: Bench) -> None:
    tag = bench.watch(b"k")
    bench.apply(put(b"k"))
    ahead = Driver(MemoryKeyspace(), LIMITS)
    for _ in range(5):
        ahead.apply(put(b"k"))
    ahead.commit()
    bench.driver.store.close()
    bench.hub.step()
    with pytest.raises(Overloaded):
        bench.watch(b"k")
    Store.open(ahead.store.keyspace, LIMITS).attach_watch_hub(bench.hub)
    bench.settle()
    assert bench.sink.revisions(tag) == [2, 3, 4, 5, 6]


def test_ten_thousand_watchers_of_other_keys_cost_an_event_little(bench: Bench) -> None:
    """Only watched ranges that contain the key are found."""
    hub = WatchHub(Limits())
    driver = Driver(MemoryKeyspace())
    driver.store.attach_watch_hub(hub)
    for number in range(10_000):
        hub.create([WATCH_CREATE, b"key/%d" % number, b"", 0, 0], bench.sink, number)
    assert len(hub._index.match(b"key/77")) == 1
    driver.apply(put(b"key/77"))
    assert len(hub.dirty) == 1


def test_blocked_watchers_do_not_delay_other_lagging_ones(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "LAGGING_EXAMINED_PER_STEP", 2)
    monkeypatch.setattr(watches, "LAGGING_PER_STEP", 1)
    bench.apply(put(b"k"))
    still = RecordingSink()
    still.open = False
    for _ in range(5):
        bench.watch(b"k", start=2, sink=still)
    tag = bench.watch(b"k", start=2)
    for _ in range(4):
        bench.hub.tick(0)
    assert bench.sink.revisions(tag) == [2]
    assert still.events == {} and bench.hub.lagging_count == 5


def test_watchers_with_different_start_revisions_share_history_correctly(bench: Bench) -> None:
    """Both lag at the same position of one range and get one slice, but only one of them wants the first events."""
    later = bench.watch(b"k", start=5)
    now = bench.watch(b"k")
    bench.sink.open = False
    bench.apply(*(put(b"k") for _ in range(6)))
    bench.sink.open = True
    bench.settle()
    assert bench.sink.revisions(now) == [2, 3, 4, 5, 6, 7]
    assert bench.sink.revisions(later) == [5, 6, 7]


def test_a_compaction_before_the_start_revision_does_not_cancel_a_watch(bench: Bench) -> None:
    later = bench.watch(b"k", start=6)
    bench.sink.open = False
    bench.apply(*(put(b"k") for _ in range(3)))
    bench.apply([COMPACT, 0, 4])
    bench.apply(*(put(b"k") for _ in range(3)))
    bench.sink.open = True
    bench.settle()
    assert not bench.sink.canceled
    assert bench.sink.revisions(later) == [6, 7]
