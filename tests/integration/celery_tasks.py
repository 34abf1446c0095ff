"""The application of test_celery.py.

Its tasks note in the cluster how often they ran, apart from what Celery stores.
"""

import os
import time

from celery import Celery
from celery.schedules import schedule

import raftkv
from raftkv.integrations.celery import guard

LEASE_TTL_S = 4.0

url = "raftkv://" + os.environ.get("TEST_ENDPOINTS", "127.0.0.1:1")
app = Celery("celery_tasks", broker=url, backend=url)
app.conf.update(
    broker_transport_options={"lease_ttl": LEASE_TTL_S},
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=1,
    worker_hijack_root_logger=False,
    beat_schedule={"tick": {"task": "tick", "schedule": schedule(1.0)}},
    beat_max_loop_interval=1,
)


def cluster():
    return app.backend.kv


@app.task
def add(a, b):
    return a + b


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def fail():
    raise ValueError("as asked")


@app.task(bind=True, max_retries=3)
def third_time(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task
def note(name, seconds=0.0, until=None):
    """Notes when it begins, in order. It ends after `seconds`, and not before the key `until` exists."""
    cluster().append(name, f"{os.getpid()} {time.time()}\n")
    time.sleep(seconds)
    if until is not None:
        cluster().wait(until, timeout=120)
    return name


@app.task(name="tick", ignore_result=True)
def tick():
    cluster().append("ticks", f"{time.time()}\n")


@app.task(bind=True)
def effect(self, number, seconds=0.0):
    """Has its effect once, however often it runs."""
    time.sleep(seconds)
    try:
        result = (
            guard(self)
            .txn()
            .if_(raftkv.missing(f"effect/{number}"))
            .then(raftkv.Put(f"effect/{number}", "done"))
            .commit()
        )
    except raftkv.FencingTokenStale:
        return None  # another worker has the task now, and will store its result
    return result.succeeded
