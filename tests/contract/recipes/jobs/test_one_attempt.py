"""A job with one attempt starts again only if its work has saved, or has asked for that."""

import signal
import sys
import threading
from concurrent.futures import Future
from contextlib import suppress

import pytest

import raftkv

pytestmark = pytest.mark.interpreter


@pytest.fixture
def jobs(raftkv_cluster):
    with raftkv.Client() as kv, kv.jobs("x", ttl=1e6) as jobs:
        jobs.submit("pay", job_id="a", attempts=1)
        yield jobs


def returns_at_the_stop(claim):
    assert claim.stopping.wait(30)


def fails_after_the_signal(claim):
    raise ChildProcessError("terminated")


def saves(claim):
    with raftkv.stoppable(claim, save=lambda: None) as check:
        claim.stopping.wait(30)
        check()


def fails_to_save(claim):
    with raftkv.stoppable(claim, save=lambda: 1 / 0) as check:
        claim.stopping.wait(30)
        check()


def nacks(claim):
    claim.stopping.wait(30)
    claim.nack()


@pytest.mark.parametrize(
    ("handler", "state"),
    [
        *((each, "failed") for each in (returns_at_the_stop, fails_after_the_signal, fails_to_save)),
        *((each, "queued") for each in (saves, nacks)),
    ],
)
def test_a_stopped_worker(jobs, handler, state):
    jobs.work(lambda claim: signal.raise_signal(signal.SIGTERM) or handler(claim), grace=60, stop=threading.Event())
    assert jobs.show("a").state == state


@pytest.mark.parametrize("result", [(each for each in "ab"), Future()], ids=["generator", "future"])
def test_a_handler_that_returns_unfinished_work(jobs, result):
    with pytest.raises(TypeError, match="is not done"):
        jobs.work(lambda _: result, timeout=0)
    assert jobs.show("a").state == "failed"


@pytest.mark.parametrize(("error", "state"), [(KeyboardInterrupt(), "failed"), (SystemExit(75), "queued")])
def test_the_block_of_a_claim(jobs, error, state):
    with pytest.raises(type(error)), jobs.claim(0):
        raise error
    job = jobs.show("a")
    assert job.state == state and ("one attempt" in job.error) == (state == "failed")


def test_work_that_always_asks_for_another_run_is_paused_and_fails_in_the_end(jobs):
    reasons = []
    while not (job := jobs.show("a")).has_ended and len(reasons) < 20:
        reasons.append(jobs.explain("a"))
        if job.state == "submitted":
            jobs.unblock("a")
        with suppress(SystemExit), jobs.claim(0):
            sys.exit(75)
    assert (job.state, len(reasons)) == ("failed", 11)
    assert "given back 10 times in a row" in reasons[-1] and "11 times in a row" in job.error
