"""What a member remembers of its last minutes."""

import pytest

from raftkv.server.member.recent import STEP_S, STEPS_KEPT, TIMES_KEPT_MAX, RecentSamples, RevisionTimes, quantile
from raftkv.server.store.stats import StoreStats
from raftkv.server.support.histograms import DISK_BUCKETS, Counters

START = 1_000_000 * STEP_S


def test_rates_and_latencies_of_each_step() -> None:
    counters, stats = Counters(), StoreStats()
    recent = RecentSamples(counters, stats)
    recent.tick(START + 3.0)  # in the middle of a step
    assert recent.rows() == []
    for tick in range(1, 4 * STEP_S):
        stats.puts += 100
        stats.ranges += 10
        counters.write_seconds.observe(0.005)
        recent.tick(START + 3.0 + tick / 2)
    first, second = recent.rows()[:2]
    assert first[:3] == [START // STEP_S, 200, 20]
    assert second[0] == first[0] + 1
    assert 4 < second[3] < 8, "in the bucket from 4 to 8 ms"
    assert second[4] is None, "no fsync was measured"


def test_one_slow_moment_is_no_slow_disk() -> None:
    counters = Counters()
    recent = RecentSamples(counters, StoreStats())
    assert recent.fsync_ms() is None
    for step, seconds in enumerate([0.005, 0.005, 3.0, 0.005, 0.005] + 12 * [0.3]):
        recent.tick(START + step * STEP_S)
        counters.sync_seconds.observe(seconds)
        if step == 5:
            assert 4 < (recent.fsync_ms() or 0) < 8
    recent.tick(START + 17 * STEP_S)
    assert 256 < (recent.fsync_ms() or 0) < 512


def test_a_clock_that_was_set_leaves_a_gap() -> None:
    recent = RecentSamples(Counters(), StoreStats())
    for now in (0, 5, 10, 1_000, 1_005, 500, 505):
        recent.tick(START + now)
    assert [row[0] - START // STEP_S for row in recent.rows()] == [0, 1, 200, 100]


def test_old_steps_are_forgotten() -> None:
    recent = RecentSamples(Counters(), StoreStats())
    for step in range(2 * STEPS_KEPT):
        recent.tick(START + step * STEP_S)
    assert len(recent.rows()) == STEPS_KEPT


@pytest.mark.parametrize(
    ("counts", "seconds"), [({}, None), ({0: 100}, 0.00099), ({3: 50, 5: 50}, 0.03168), ({len(DISK_BUCKETS): 9}, 8.192)]
)
def test_quantile(counts: dict[int, int], seconds: float | None) -> None:
    found = quantile(DISK_BUCKETS, [counts.get(bucket, 0) for bucket in range(len(DISK_BUCKETS) + 1)], 0.99)
    assert found == (None if seconds is None else pytest.approx(seconds))


def test_when_a_revision_was_applied() -> None:
    times = RevisionTimes()
    assert times.time_of(1) is None
    for now in range(10):
        times.tick(now, 100 + now // 2 * 10)  # 10 revisions every 2 s
    assert times.time_of(100) is None, "it was there when the member started"
    assert [times.time_of(revision) for revision in (101, 110, 111, 140, 141)] == [2, 2, 4, 8, None]


def test_times_of_another_member_fill_what_was_before_the_start() -> None:
    older, times = RevisionTimes(), RevisionTimes()
    for now in range(100):
        older.tick(now, now)
    times.tick(50, 50)
    times.tick(60, 60)
    times.add_older(older.rows())
    assert [times.time_of(revision) for revision in (0, 20, 50, 55, 60)] == [None, 20, 50, 60, 60]


def test_the_older_a_time_the_coarser_it_is() -> None:
    times = RevisionTimes()
    end = 20 * TIMES_KEPT_MAX
    for now in range(end):
        times.tick(now, now)
    for revision in (1, 1_000, end // 2, end - 1_000, end - 1):
        found = times.time_of(revision)
        assert found is not None
        assert 0 <= found - revision <= 0.01 * (end - revision)
