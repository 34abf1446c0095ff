"""The window of writes shrinks only under overload, and gives up only writes that are in excess."""

import pytest

from raftkv.client.sansio.write_window import SIZE_MIN, WriteWindow, is_late


def after(rounds_s, overloaded_rounds=0):
    window, now = WriteWindow(1024), 0.0
    for number, took_s in enumerate(rounds_s):
        for _ in range(2):  # The answers of a round arrive in two parts.
            window.on_answers(now + took_s, now, 512, window.size, is_overloaded=number < overloaded_rounds)
        now += took_s
    return window


@pytest.mark.parametrize(
    ("rounds", "overloaded", "size"), [(9, 0, 1024), (2, 2, 256), (20, 20, SIZE_MIN), (40, 20, 1024)]
)
def test_the_size_halves_once_per_overloaded_round_and_recovers(rounds, overloaded, size):
    assert after([2.0] * rounds, overloaded).size == size


def test_the_next_burst_begins_with_the_whole_window():
    window = after([1.0] * 5, 5)
    window.on_queue_empty(in_flight=1)
    assert window.size == 32
    window.on_queue_empty(in_flight=0)
    assert window.size == 1024 and window.is_idle


@pytest.mark.parametrize(
    ("rounds_s", "waited_s", "left_s", "queued", "is_shed"),
    [
        pytest.param([0.1] * 3, 4.0, 1.0, 80_000, True, id="twice the capacity"),
        pytest.param([0.1] * 3, 4.85, 0.15, 40_000, True, id="no time for the answer"),
        pytest.param([0.1] * 3, 4.85, 0.15, 1_000, False, id="the end of a burst"),
        pytest.param([0.1] * 3, 0.0, 0.05, 80_000, False, id="a short timeout"),
        pytest.param([0.1, 0.1, 4.0], 4.0, 1.0, 20_000, False, id="after a pause"),
        pytest.param([4.0], 4.0, 1.0, 80_000, False, id="nothing is measured"),
    ],
)
def test_what_is_given_up(rounds_s, waited_s, left_s, queued, is_shed):
    assert after(rounds_s).must_shed(waited_s, left_s, queued) == is_shed


def test_the_end_of_a_flood_is_given_up_earlier_than_that_of_a_burst():
    window = after([0.1] * 3)
    assert not window.must_shed(4.0, 1.0, 80_000, newest_left_s=1.5)
    window.on_shed()
    assert window.must_shed(4.0, 1.0, 80_000, newest_left_s=1.5)


@pytest.mark.parametrize("rounds_s", [[], [0.1] * 3], ids=["in an outage", "in an earlier flood"])
def test_a_burst_does_not_pay_for_a_write_that_was_given_up(rounds_s):
    window = after(rounds_s)
    window.on_shed()
    if not window.is_idle:
        window.on_queue_empty(in_flight=0)
    for now in (10.0, 10.1, 10.2):
        window.on_answers(now + 0.1, now + 0.01, 1024, 1024, is_overloaded=False)
    assert not window.must_shed(4.0, 1.0, 80_000, newest_left_s=1.5)
    assert window.must_shed(4.0, 1.0, 80_000, newest_left_s=5.0)


def test_a_long_round_trip_does_not_make_an_answer_late():
    assert is_late(0.5, 5, round_trip_s=0.001)
    assert not is_late(0.5, 5, round_trip_s=0.3)


def test_writes_that_fail_together_shrink_the_window_once():
    window = WriteWindow(1024)
    for sent_at in (0.0, 0.5, 1.0):
        window.on_excess(1.0 + sent_at, sent_at)
    assert window.size == 256


def test_failed_writes_shrink_the_window_to_one_without_any_answer_and_it_recovers():
    window = WriteWindow(1024)
    for now in range(10):
        window.on_excess(now + 0.9, now)
    window.on_answers(11, 10, 1, 1, is_overloaded=True)
    assert window.size == 1
    for now in range(11, 30):
        window.on_answers(now + 1, now, window.size, window.size, is_overloaded=False)
    assert window.size == 1024


def test_a_failed_write_ends_the_first_round_so_that_no_write_is_sent_in_its_last_moment():
    window = after([1.0])
    assert not window.must_shed(4.9, 0.1, 80_000)
    window.on_excess(5.0, 0.5)
    assert window.must_shed(4.9, 0.1, 80_000)
