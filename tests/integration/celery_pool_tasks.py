"""The application of test_celery_receiver.py. Its tasks note their starts in a file, which needs no space or GIL."""

import ctypes
import os
import signal
from pathlib import Path

from celery import Celery

LEASE_TTL_S = 3.0


def note(path, word):
    with Path(path).open("a") as file:
        print(word, file=file)


def make_app(endpoints):
    url = f"raftkv://{endpoints}"
    app = Celery("celery_pool_tasks", broker=url, backend=url, set_as_current=False)
    app.conf.broker_transport_options = {"lease_ttl": LEASE_TTL_S}
    if os.environ.get("TEST_CONFIRM_ACK"):
        app.conf.broker_transport_options["confirm_ack"] = True

    @app.task(name="sum", shared=False)
    def total(numbers):
        return sum(numbers)

    @app.task(name="again", bind=True, shared=False)
    def again(self):
        if not self.request.retries:
            raise self.retry(countdown=0.1)
        return self.request.retries

    @app.task(name="block", acks_late=True, shared=False)
    def block(path, seconds):
        note(path, "block")
        ctypes.PyDLL(None).sleep(seconds)  # it keeps the GIL

    @app.task(name="crash", shared=False)
    def crash(path):
        note(path, "crash")
        os.killpg(0, signal.SIGKILL)  # the test has started the worker in a session of its own

    @app.task(name="load", ignore_result=True, shared=False)
    def load(path, payload):
        note(path, "load")

    return app


app = make_app(os.environ.get("TEST_ENDPOINTS", "127.0.0.1:1"))
