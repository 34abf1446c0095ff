"""A program of Celery that leaves keys of every kind in a cluster, and finishes that work later, in another version.

    python celery_program.py fill|finish|fill-beat|finish-beat URL

`finish` and `finish-beat` print the results as JSON. The two actions for beat need version 0.6. Like write_data.py,
this file uses only what a release promises to keep.
"""

import json
import os
import sys
import time

from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

from raftkv.integrations.celery.scheduler import Scheduler

SLOW_QUEUE = "gpu/slow"  # its slash is quoted in the keys
WAIT_S = 60.0

app = Celery("shop")
app.conf.beat_schedule = {"report": {"task": "add", "schedule": 0.01, "args": (0, 0), "options": {"queue": "reports"}}}
app.conf.broker_transport_options = {"lease_ttl": 2}
app.conf.worker_prefetch_multiplier = 1
begun = []
"""The tasks that this process has begun, in order."""


@app.task(name="add", bind=True, acks_late=True)
def add(self, one, other):
    begun.append(self.request.id)
    return {"sum": one + other, "again": bool(self.request.delivery_info.get("redelivered"))}


@app.task(name="total")
def total(parts):
    return sum(part["sum"] for part in parts)


def worker(*queues):
    return start_worker(app, queues=queues, perform_ping_check=False, shutdown_timeout=WAIT_S)


def send_report(sender=app, name="report"):
    """Runs beat until it has sent its task once. Returns how often that was sent, by any beat."""
    scheduler = Scheduler(sender)
    sent = []
    scheduler.apply_entry = lambda entry, producer=None: sent.append(scheduler.apply_async(entry, advance=False))
    ends_s = time.monotonic() + WAIT_S
    while not sent:
        assert time.monotonic() < ends_s, "beat sends nothing"
        scheduler.tick()
        time.sleep(0.01)
    scheduler.close()
    return scheduler.schedule[name].total_run_count


def fill():
    """A result, half of a chord, a run of beat, waiting messages, and one that a worker had taken when it failed."""
    parts = [add.s(1, 2).set(task_id="first-part"), add.s(3, 4).set(task_id="second-part", queue=SLOW_QUEUE)]
    chord(parts)(total.s().set(task_id="total"))
    with worker("celery"):
        app.AsyncResult("first-part").get(WAIT_S)
    send_report()
    app.control.broadcast("ping")
    add.apply_async((5, 6), task_id="taken", queue=SLOW_QUEUE, priority=9)
    add.apply_async((7, 8), task_id="ordinary")
    add.apply_async((9, 10), task_id="urgent", priority=9)
    connection = app.connection_for_read()
    assert connection.default_channel.basic_get(SLOW_QUEUE).headers["id"] == "taken"
    os._exit(0)  # an orderly exit would give the message back


def finish():
    reports = send_report()
    with worker("celery", SLOW_QUEUE):
        results = {name: app.AsyncResult(name).get(WAIT_S) for name in ("first-part", "taken", "ordinary", "total")}
    order = [name for name in begun if name in ("ordinary", "urgent")]
    print(json.dumps({"results": results, "order": order, "reports": reports}))


def beat_app(name, zone="Europe/Berlin"):
    """Another application, with one entry of the same name."""
    other = Celery(name, broker=app.conf.broker_url, backend=app.conf.result_backend, set_as_current=False)
    other.conf.update(timezone=zone, beat_schedule={name: app.conf.beat_schedule["report"]})
    return other


def fill_beat():
    """Three entries have run once. One of them was then removed from its schedule."""
    for name in ("kept", "removed", "moved"):
        send_report(beat_app(name), name)
    emptied = beat_app("removed")
    emptied.conf.beat_schedule = {}
    scheduler = Scheduler(emptied)
    scheduler.tick()
    scheduler.close()


def finish_beat():
    """An entry that returns, or whose time zone has changed, counts its runs from zero."""
    apps = beat_app("kept"), beat_app("removed"), beat_app("moved", "Asia/Tokyo")
    print(json.dumps({one.main: send_report(one, one.main) for one in apps}))


if __name__ == "__main__":
    app.conf.broker_url = app.conf.result_backend = sys.argv[2]
    {"fill": fill, "finish": finish, "fill-beat": fill_beat, "finish-beat": finish_beat}[sys.argv[1]]()
