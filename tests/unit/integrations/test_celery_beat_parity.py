"""`beat -S raftkv` sends what Celery's own scheduler sends. `make test-lowest` runs this on the oldest Celery."""

from datetime import UTC, datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import PersistentScheduler
from celery.schedules import crontab

from raftkv.integrations.celery.scheduler import Scheduler

pytestmark = pytest.mark.usefixtures("raftkv_cluster")

BERLIN, NEW_YORK = "Europe/Berlin", "America/New_York"
SCHEDULES = {
    "monthly": lambda: crontab(minute=0, hour=9, day_of_month=1),
    "daily": lambda: crontab(minute=0, hour=9),
    "when clocks change": lambda: crontab(minute=30, hour=2),
    "in its own zone": lambda: crontab(minute=0, hour=9, nowfun=Clock(NEW_YORK)),
    "interval": lambda: timedelta(hours=5),
}


class Clock:
    """The simulated time in a zone. Celery pickles it with an entry."""

    now: datetime

    def __init__(self, zone):
        self.zone = zone

    def __call__(self):
        return Clock.now.astimezone(ZoneInfo(self.zone))


def start(scheduler_class, folder, sent, entries, zone=BERLIN):
    app = Celery("shop", broker="raftkv://127.0.0.1:1/shop", set_as_current=False)
    app.now = Clock(zone)
    schedule = {name: {"task": name, "schedule": SCHEDULES[kind]()} for name, kind in entries.items()}
    app.conf.update(timezone=zone, beat_schedule=schedule)
    scheduler = scheduler_class(app, schedule_filename=str(folder / "beat"))
    scheduler.producer = None
    scheduler.apply_entry = lambda entry, producer: sent.append((f"{Clock.now:%m-%d %H:%M}", entry.name))
    return scheduler


def run(scheduler, steps_h):
    for step_h in steps_h:
        for _ in range(2 * len(scheduler.schedule)):
            scheduler.tick()
        Clock.now += timedelta(hours=step_h)
    scheduler.close()


@pytest.fixture
def sent_by_both(tmp_path, monkeypatch):
    def sent_by(scheduler_class, runs):
        sent = []
        for started_at, entries, zone, steps_h in runs:
            Clock.now = datetime.fromisoformat(started_at).replace(tzinfo=UTC)
            # An unpickled entry asks the current application for the time.
            monkeypatch.setattr(Celery, "now", Clock(zone))
            monkeypatch.setattr(Celery, "timezone", property(lambda _, zone=zone: ZoneInfo(zone)))
            run(start(scheduler_class, tmp_path, sent, entries, zone), steps_h)
        return sorted(sent)

    def compare(*runs):
        sent = sent_by(Scheduler, runs)
        assert sent == sent_by(PersistentScheduler, runs)
        return [at for at, name in sent if name == "a"]

    return compare


DAY = [0.5] * 48
MONTHLY = {"a": "monthly"}


def test_a_restart_before_summer_time_ends(sent_by_both):
    sent = sent_by_both(("2026-10-01", MONTHLY, BERLIN, DAY), ("2026-10-31 12:00", MONTHLY, BERLIN, DAY))
    assert sent == ["10-01 07:00", "11-01 08:00"]


@pytest.mark.parametrize(
    ("between", "zone", "late"), [(MONTHLY, BERLIN, ["07-17 00:00"]), ({}, BERLIN, []), (MONTHLY, NEW_YORK, [])]
)
def test_a_missed_run_is_sent_unless_the_entry_was_removed_or_has_another_zone(sent_by_both, between, zone, late):
    runs = (
        ("2026-05-01", MONTHLY, BERLIN, DAY),
        ("2026-05-09", between, BERLIN, DAY),
        ("2026-07-17", MONTHLY, zone, DAY),
    )
    assert sent_by_both(*runs) == ["05-01 07:00", *late]


@pytest.mark.parametrize("seed", range(6))
def test_restarts_with_other_schedules_and_a_clock_that_jumps(sent_by_both, seed):
    random, runs = Random(seed), []
    at = datetime.fromisoformat(random.choice(["2026-03-26 00:07", "2026-10-22 00:07"]))
    for _ in range(6):
        entries = {
            name: random.choice(["monthly", "daily", "when clocks change", "interval"])
            for name in random.sample("abc", 2)
        }
        steps_h = random.choices([1, -2, 9], [20, 1, 1], k=20)
        runs.append(
            (at.isoformat(), entries | {"d": "in its own zone"}, random.choice([BERLIN] * 4 + [NEW_YORK]), steps_h)
        )
        at += timedelta(hours=sum(map(abs, steps_h)) + random.choice([0, 3, 40]))
    assert sent_by_both(*runs, (at.isoformat(), {"a": "daily"}, BERLIN, DAY * 2))


def test_a_waiting_instance_does_not_repeat_the_run_of_an_entry_that_was_removed(tmp_path):
    Clock.now, sent = datetime(2026, 5, 1, tzinfo=UTC), []
    for scheduler in [start(Scheduler, tmp_path, sent, entries) for entries in (MONTHLY, {}, MONTHLY)]:
        run(scheduler, DAY)
    assert [at for at, name in sent if name == "a"] == ["05-01 07:00"]
