"""service.py with Flask and the blocking client.

    gunicorn --workers 2 --threads 4 flask_service:app
    uwsgi --http-socket :8000 --master --processes 2 --threads 4 --lazy-apps --die-on-term --module flask_service:app

Each worker imports this module, and so has a candidate of its own: do not use Gunicorn's --preload. The orderly exit of
a worker releases what it holds, so the next candidate leads at once.
"""

import logging
import threading
import time

from flask import Flask

import raftkv
from raftkv import Put

app = Flask(__name__)
kv = raftkv.Client()
config = kv.follow("config/")
election = kv.election("scheduler")


def count_rounds() -> None:
    """The leader's work. It has to return when leadership is lost; the cluster refuses its writes from then on."""
    while True:
        election.guard().increment("rounds")
        if election.lost.wait(float(config.get_text("config/interval", "1"))):
            return


def stay_a_candidate() -> None:
    while True:
        try:
            election.keep_leading(count_rounds)  # goes on through outages
        except Exception:  # such as a setting that is no number
            logging.exception("the leader's work has failed")
            time.sleep(1)


threading.Thread(target=stay_a_candidate, daemon=True).start()


@app.post("/merge/<int:model>/<shard>")
def merge(model: int, shard: str) -> dict[str, int]:
    with kv.lock(f"merges/{model}", timeout=float(config.get_text("config/wait", "10"))) as lock:
        record = f"models/{model}/merged/{shard}"
        if earlier := kv.get(record):  # the caller has repeated its request
            return {"version": int(earlier)}
        version = int(kv.get(f"models/{model}") or 0) + 1  # the merge itself goes here
        writes = Put(f"models/{model}", str(version)), Put(record, str(version))
        lock.guard().txn().then(*writes).commit()  # refused if the lock was lost meanwhile
    return {"version": version}


@app.get("/status")
def status() -> dict[str, bool]:
    return {"leads": election.held, "config_is_current": config.is_current}


@app.errorhandler(raftkv.RaftKVError)
def answer_error(error: raftkv.RaftKVError) -> tuple[dict[str, str], int]:
    """409: another request has the lock. 503: an outage, a lost lock, or a missing right."""
    return {"error": error.code}, 409 if isinstance(error, raftkv.NotAcquired) else 503
