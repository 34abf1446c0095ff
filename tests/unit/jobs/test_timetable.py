"""The times of cron expressions around clock changes, compared with a daemon that looks at its clock each minute."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo, available_timezones

import pytest

from raftkv.errors import InvalidRequest
from raftkv.jobs.model.timetable import Timetable, in_zone
from tests.support.cases import first_quick

MINUTE, HOUR, DAY = 60, 3600, 86_400
# Each expression with its meaning, for a reading of the clock.
EXPRESSIONS = {
    "*/15 3 * * *": lambda at: at.minute % 15 == 0 and at.hour == 3,
    "*/15 2 * * *": lambda at: at.minute % 15 == 0 and at.hour == 2,
    "*/15 0 * * 0": lambda at: at.minute % 15 == 0 and at.hour == 0 and at.isoweekday() == 7,
    "*/20 23 * * *": lambda at: at.minute % 20 == 0 and at.hour == 23,
    "0 */6 * * *": lambda at: at.minute == 0 and at.hour % 6 == 0,
    "50 * * * *": lambda at: at.minute == 50,
    "0 0 * * *": lambda at: at.minute == at.hour == 0,
    "30 2 * * *": lambda at: (at.hour, at.minute) == (2, 30),
    "10,45 0-3,23 * * *": lambda at: at.minute in (10, 45) and at.hour in (0, 1, 2, 3, 23),
}


def at(text):
    return datetime.fromisoformat(text).timestamp()


def offset(zone, moment):
    return datetime.fromtimestamp(moment, zone).utcoffset()


def clock_changes(zone, first_year, years):
    """The first minute after each change."""
    start, end = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in (first_year, first_year + years))
    for day in range(start, end, DAY):
        if (before := offset(zone, day)) != offset(zone, day + DAY):
            yield next(minute for minute in range(day, day + DAY + 1, MINUTE) if offset(zone, minute) != before)


def runs_of_daemon(expression, readings):
    """A job with a fixed time catches up with the readings that were skipped, and ignores those that are repeated."""
    matches, is_fixed = EXPRESSIONS[expression], "*" not in "".join(expression.split()[:2])
    done = readings[0][1]
    for moment, reading in readings[1:]:
        is_due = not is_fixed and matches(reading)
        while is_fixed and done < reading:
            done += timedelta(minutes=5)
            is_due |= matches(done)
        if is_due:
            yield moment


def check_change(name, change):
    moments = range(change - 26 * HOUR, change + 26 * HOUR, 5 * MINUTE)  # all times and offsets are multiples of that
    readings = [(moment, datetime.fromtimestamp(moment, ZoneInfo(name)).replace(tzinfo=None)) for moment in moments]
    near = [change + seconds for seconds in range(-2 * HOUR, 2 * HOUR, 30 * MINUTE)] + [change - 0.5]
    for expression in EXPRESSIONS:
        table, runs = Timetable(expression, name), list(runs_of_daemon(expression, readings))
        for moment in (moments[0], *runs, *near):
            expected = next((run for run in runs if run > moment), None)
            found = table.after(moment)
            assert found == expected if expected else found > moments[-1], (name, expression, in_zone(moment, "UTC"))
        for before, run in pairwise(runs):
            if abs(run - change) <= HOUR:
                assert table.latest(runs[0], run - 1) == before, (name, expression, in_zone(run, "UTC"))


@pytest.mark.parametrize(
    ("name", "year"),
    first_quick(
        [
            ("Europe/Berlin", 2024),
            ("Europe/Dublin", 2024),  # its standard time is that of the summer
            ("Pacific/Chatham", 2027),  # changes at 02:45
            ("Australia/Lord_Howe", 2024),  # by half an hour
            ("Antarctica/Troll", 2024),  # by two hours
            ("America/Santiago", 2024),  # skips midnight, and repeats the end of a day
            ("America/Havana", 2024),  # repeats midnight
            pytest.param("Pacific/Apia", 2011, marks=pytest.mark.slow),  # skips a whole day
        ]
    ),
)
def test_each_kind_of_clock_change(name, year):
    changes = list(clock_changes(ZoneInfo(name), year, 1))
    assert len(changes) >= 2
    for change in changes:
        check_change(name, change)


@pytest.mark.long
@pytest.mark.parametrize("part", range(20))
def test_all_zones_over_ten_years(part):
    checked = 0
    for name in sorted(available_timezones() - {"localtime"})[part::20]:
        changes = list(clock_changes(ZoneInfo(name), 2026, 10))
        for change in changes or [int(at("2031-03-30T00:00Z"))]:
            check_change(name, change)
        checked += len(changes)
    assert checked > 0


@pytest.mark.parametrize("expression", ["*/30 2 * 3 0L", "0 0 */30 2 1#5"])
def test_the_search_for_a_time_that_never_comes_ends(expression):
    with pytest.raises(InvalidRequest, match="names no day of the next 50 years"):
        Timetable(expression, "Europe/Berlin").after(at("2031-01-01T00:00Z"))


@pytest.mark.parametrize("moment", [float("nan"), float("inf"), 1e18, -1e18, at("9999-12-31T12:00Z")])
def test_a_time_outside_of_the_calendar_is_refused(moment):
    with pytest.raises(InvalidRequest):
        Timetable("0 0 * * *", "Europe/Berlin").after(moment)


@pytest.mark.parametrize("name", ["a/" * 5_000 + "b", "a" * 5_000, "__init__/x", "zone.tab", "", "\0"], ids=len)
def test_no_name_of_a_zone_raises_another_error(name):
    with pytest.raises(InvalidRequest, match="is not known"):
        Timetable("0 0 * * *", name)
    assert in_zone(0, name) == "Thu 1970-01-01 00:00 UTC"
