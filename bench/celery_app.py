"""The tasks of bench/celery_broker.py.

Each notes when it ran, so that the rate does not depend on the broker's own figures.
"""

import os
from functools import cache
from time import time

from celery import Celery, shared_task


def new_app(url: str) -> Celery:
    confirm = not url.endswith("/unconfirmed")
    app = Celery("celery_app", broker=url, backend=url, set_as_current=False)
    app.conf.broker_transport_options = {"confirm_publish": confirm}
    return app


app = new_app(os.environ.get("BROKER", "memory://"))
"""That of a worker."""


@cache
def log() -> int:
    return os.open(os.environ["TIMES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@shared_task(name="with")
def with_result(number: int) -> int:
    os.write(log(), f"{time():.6f}\n".encode())
    return number


@shared_task(name="without", ignore_result=True)
def without_result(number: int) -> None:
    os.write(log(), f"{time():.6f}\n".encode())
