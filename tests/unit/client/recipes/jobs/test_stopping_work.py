"""`jobs.work(handler)` beside the rest of a program: how it is stopped, signals, forks, and kinds of handlers."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftkv

LONG = {"ttl": 1e6}
DEADLINE_S = 60


@pytest.fixture
def jobs(raftkv_cluster):
    with raftkv.Client() as kv:
        yield kv.jobs("x", **LONG)


@pytest.fixture
def program_handler():
    """The signals that a handler of the program has got."""
    received = []
    former = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, former)


def outcome(job):
    return job.state, job.attempt


@pytest.mark.parametrize("how", ["event", "close"])
def test_it_is_stopped_in_a_thread(jobs, how):
    stop, has_run = threading.Event(), threading.Event()
    jobs.submit("x", job_id="a")
    with ThreadPoolExecutor() as threads:
        worker = threads.submit(jobs.work, lambda claim: has_run.set(), stop=stop)
        assert has_run.wait(DEADLINE_S)
        stop.set() if how == "event" else jobs.close()
        jobs.submit("x", job_id="late")
        worker.result(DEADLINE_S)
    assert [job.state for job in jobs.list()] == ["succeeded", "queued"]
    assert len(jobs.show("late").history) == 2, "it was never claimed"
    assert not jobs.workers()


def test_a_handler_can_close_its_queue(jobs):
    jobs.submit_all(["a", "b"])
    jobs.work(lambda claim: jobs.close())
    assert [job.state for job in jobs.list()] == ["succeeded", "queued"]


async def test_close_waits_for_the_handlers_of_asyncio(kv):
    jobs, begun = kv.jobs("x", **LONG), asyncio.Event()
    await jobs.submit("x", job_id="a")

    async def handler(claim):
        begun.set()
        await claim.stopping.wait()
        await claim.complete("saved")

    worker = asyncio.create_task(jobs.work(handler, concurrency=2, grace=DEADLINE_S))
    await begun.wait()
    await jobs.close()
    assert (await jobs.show("a")).result == "saved"
    await worker


@pytest.mark.parametrize("told_by", ["stopping", "lost", "heartbeat"])
def test_a_job_goes_back_only_when_its_handler_has_ended(jobs, told_by):
    stop, seen = threading.Event(), []
    jobs.submit("x", job_id="a", attempts=1)

    def handler(claim):
        stop.set()
        try:
            while told_by == "heartbeat":
                claim.heartbeat()
            assert getattr(claim, told_by).wait(DEADLINE_S)
        finally:
            claim.guard().put("checkpoint", "saved")
            seen.append(jobs.show("a").state)

    jobs.work(handler, stop=stop, grace=DEADLINE_S if told_by == "stopping" else 0)
    assert seen == ["running"]
    assert outcome(jobs.show("a")) == ("queued", 0)


def test_work_that_could_not_know_of_the_stop_counts(jobs, caplog):
    stop = threading.Event()
    jobs.submit("x", job_id="a")

    def handler(claim):
        stop.set()
        while "still run 0 s after the stop: a" not in caplog.text:
            threading.Event().wait(0.01)
        return "all of it"

    jobs.work(handler, stop=stop, grace=0)
    assert jobs.show("a").result == "all of it"


@pytest.mark.parametrize("how", ["stop", "cancelled task", "cancelled job"])
async def test_a_handler_of_asyncio_is_cancelled_and_can_clean_up(kv, monkeypatch, how):
    monkeypatch.setattr("raftkv.client.recipes.jobs.work_loop.WATCHED_AFTER_S", 0)
    jobs, stop, begun, seen = kv.jobs("x", **LONG), asyncio.Event(), asyncio.Event(), []
    await jobs.submit("x", job_id="a", attempts=1)

    async def handler(claim):
        begun.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            seen.append(await kv.count("x/u/"))

    worker = asyncio.create_task(jobs.work(handler, stop=stop, grace=0, timeout=0))
    await begun.wait()
    if how == "cancelled job":
        await jobs.cancel("a")
    else:
        stop.set() if how == "stop" else worker.cancel()
    await asyncio.wait([worker], timeout=DEADLINE_S)
    assert worker.cancelled() if how == "cancelled task" else worker.result() is None
    assert (seen, await kv.count("x/u/")) == ([1], 0)
    assert outcome(await jobs.show("a")) == (("cancelled", 1) if how == "cancelled job" else ("queued", 0))


def cancelled(claim):
    raise asyncio.CancelledError


def test_cancelled_error_out_of_a_thread_fails_the_attempt(jobs):
    jobs.submit("x", job_id="a", attempts=2)
    jobs.work(cancelled, timeout=0)
    assert outcome(jobs.show("a")) == ("failed", 2)


async def test_cancelled_error_out_of_a_task_fails_the_attempt(kv):
    jobs = kv.jobs("x")
    await jobs.submit("x", job_id="a", attempts=2)

    async def handler(claim):
        cancelled(claim)

    await jobs.work(handler, timeout=0, concurrency=4)
    job = await jobs.show("a")
    assert outcome(job) == ("failed", 2)
    assert "CancelledError" in job.error


# Signals.


async def test_a_signal_ends_all_calls_and_reaches_the_program(kv, program_handler):
    async def handler(claim):
        signal.raise_signal(signal.SIGTERM)

    await kv.jobs("b").submit("x", job_id="a")
    own = signal.getsignal(signal.SIGTERM)
    await asyncio.wait_for(asyncio.gather(*(kv.jobs(name).work(handler) for name in "abc")), DEADLINE_S)
    assert program_handler == [signal.SIGTERM]
    assert signal.getsignal(signal.SIGTERM) is own
    assert (await kv.jobs("b").show("a")).state == "succeeded"


async def test_a_signal_reaches_a_handler_of_the_event_loop(kv):
    async def handler(claim):
        signal.raise_signal(signal.SIGTERM)

    loop, received = asyncio.get_running_loop(), []
    loop.add_signal_handler(signal.SIGTERM, received.append, "once")
    try:
        await kv.jobs("x").submit("x")
        await asyncio.wait_for(kv.jobs("x").work(handler), DEADLINE_S)
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
    assert received == ["once"]


def test_the_signals_can_be_left_alone(jobs, program_handler):
    jobs.submit_all(["a", "b"])
    jobs.work(lambda claim: signal.raise_signal(signal.SIGTERM), timeout=0, signals=False)
    assert [job.state for job in jobs.list()] == ["succeeded"] * 2
    assert program_handler


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_ends_at_a_signal_however_early(jobs):
    def handler(claim):
        if not (child := os.fork()):
            threading.Event().wait(DEADLINE_S)
            os._exit(0)
        os.kill(child, signal.SIGTERM)
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    jobs.submit_all(["x"] * 3)
    jobs.work(handler, timeout=0)
    assert {job.result for job in jobs.list()} == {str(-signal.SIGTERM)}


# Kinds of handlers.


async def coroutine(claim):
    pytest.fail("it cannot run")


def generator(claim):
    yield


async def async_generator(claim):
    yield


async def forgets_await(claim):
    return coroutine(claim)


NEVER_RUN = [generator, async_generator, lambda claim: generator(claim), lambda claim: async_generator(claim), None]


@pytest.mark.parametrize("handler", [*NEVER_RUN, coroutine, lambda claim: coroutine(claim)])
def test_threads_refuse_a_handler_that_would_not_run(jobs, handler):
    jobs.submit("x", job_id="a", attempts=1)
    with pytest.raises(TypeError, match="the handler"):
        jobs.work(handler)
    assert outcome(jobs.show("a")) == ("queued", 0)


@pytest.mark.parametrize("handler", [*NEVER_RUN, forgets_await])
async def test_asyncio_refuses_a_handler_that_would_not_run(kv, handler):
    await kv.jobs("x").submit("x", job_id="a", attempts=1)
    with pytest.raises(TypeError, match="the handler"):
        await kv.jobs("x").work(handler)
    assert outcome(await kv.jobs("x").show("a")) == ("queued", 0)


async def test_asyncio_refuses_a_plain_function_but_keeps_its_work(kv):
    await kv.jobs("x").submit_all(["a", "b"])
    with pytest.raises(TypeError, match="plain function"):
        await kv.jobs("x").work(lambda claim: "done")
    assert [outcome(job) for job in await kv.jobs("x").list()] == [("succeeded", 1), ("queued", 0)]
