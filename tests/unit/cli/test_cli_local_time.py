"""Local times that people type: around each change of the clocks, they mean what the clock on the wall shows."""

import time
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from raftkv_cli.parsing.local_time import local_time

MINUTE = 60
CHANGES = {
    "Europe/Berlin": ["2027-03-28", "2027-10-31"],
    "America/New_York": ["2027-03-14", "2027-11-07"],
    "Africa/Cairo": ["2027-04-30", "2027-10-28"],  # at midnight
    "Australia/Lord_Howe": ["2027-04-04", "2027-10-03"],  # by half an hour
    "UTC": ["2027-03-28"],
}


@pytest.fixture
def set_zone(monkeypatch):
    def set_zone(name):
        monkeypatch.setenv("TZ", name)
        time.tzset()

    yield set_zone
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(("zone", "day"), [(zone, day) for zone, days in CHANGES.items() for day in days])
def test_the_next_time_at_which_the_clock_shows_it(set_zone, zone, day):
    set_zone(zone)
    midnight = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone)).timestamp()
    first = int(midnight) - 30 * 3600
    shown = []
    for moment in range(first, first + 4 * 86_400, 30 * MINUTE):
        there = datetime.fromtimestamp(moment, ZoneInfo(zone))
        shown.append((moment, there.strftime("%H:%M"), there.date().isoformat()))
    that_day = {text for _, text, date in shown if date == day}
    for position in range(0, 2 * 48, 11):
        following = {}
        for moment, text, _ in shown[position + 1 :]:
            following.setdefault(text, moment)
        now = shown[position][0] + 10
        for text in that_day:  # it may lack some
            assert local_time(text, now) == following[text], f"{text} after {shown[position]}"


def test_a_skipped_time_is_the_moment_without_the_change(set_zone):
    set_zone("Europe/Berlin")
    changes = datetime(2027, 3, 28, 1, tzinfo=ZoneInfo("UTC")).timestamp()  # 02:00 becomes 03:00
    assert local_time("02:30", changes - 3600) == changes + 30 * MINUTE
    assert local_time("2027-03-28T02:30", changes - 86_400) == changes + 30 * MINUTE
    assert local_time("02:30", changes + 10 * MINUTE) == changes + 23.5 * 3600, "it is after 02:30"


def test_a_date_and_a_zone(set_zone):
    set_zone("America/New_York")
    now = datetime(2027, 11, 7, tzinfo=ZoneInfo("UTC")).timestamp()
    assert local_time("2027-11-07T01:30", now) == now + 5.5 * 3600, "the first of two"
    assert local_time("2027-11-07T01:30", now + 6 * 3600) == now + 6.5 * 3600, "the first has passed"
    assert local_time("2027-11-07T01:30Z", now) == now + 1.5 * 3600
    assert local_time("2027-11-08", now) == datetime(2027, 11, 8, 5, tzinfo=ZoneInfo("UTC")).timestamp()
