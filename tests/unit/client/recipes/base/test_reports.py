"""Whatever a worker reports or raises, its job ends as the manual promises, after at most as many attempts as it
has.
"""

import asyncio
import os
import signal
import sys

import pytest

from raftkv.client.recipes.base.reports import as_text
from raftkv.client.recipes.queue import AsyncQueue
from raftkv.errors import NotAcquired, RaftKVError, ValueTooLarge
from raftkv.jobs.worker.result_text import NOT_STORED

pytestmark = pytest.mark.interpreter


class Unreadable:
    """Neither JSON nor text."""

    def __str__(self):
        raise RuntimeError("no text")

    def __repr__(self):
        return "unreadable"


class UnreadableError(Exception):
    def __str__(self):
        raise RuntimeError("no text")


class Stop(BaseException):
    """As pytest and others have."""


class CancelledError(Exception):
    """Of a future that the work has waited for."""


VALUES = {
    "loss 0.07": "loss 0.07",
    b"loss 0.07": "loss 0.07",
    b"\xff": "\udcff",
    None: "",
    0: "0",
    0.07: "0.07",
    True: "true",
    ("a", 1): '["a", 1]',
    Unreadable(): NOT_STORED,
    ValueError("no model"): "ValueError: no model",
    ValueError(): "ValueError",
    UnreadableError(): "UnreadableError: <UnreadableError>",
}


async def work_off(jobs, attempts, work):
    """Run `work` in the blocks of one job until there is nothing to claim. Returns the job and the number of blocks."""
    job = await jobs.submit("x", attempts=attempts)
    for blocks in range(10):
        try:
            async with await jobs.claim(0) as claim:
                await work(claim)
        except NotAcquired:
            return await jobs.show(job.id), blocks
        except RaftKVError:
            raise
        except BaseException:
            continue
    raise AssertionError("it comes again and again")


@pytest.mark.parametrize("value", VALUES, ids=repr)
async def test_any_result_is_kept_as_text(jobs, value):
    job, blocks = await work_off(jobs, 1, lambda claim: claim.complete(value))
    assert (job.state, job.result, blocks) == ("succeeded", VALUES[value], 1)


@pytest.mark.parametrize("value", [*VALUES, "row " * 300_000], ids=lambda value: repr(value)[:20])
async def test_any_error_fails_the_attempt(jobs, value):
    job, blocks = await work_off(jobs, 2, lambda claim: claim.fail(value))
    assert (job.state, job.dead, blocks) == ("failed", True, 2)
    assert 0 < len(job.error) < 10_000


async def test_any_progress_is_kept_as_text(jobs):
    await jobs.submit("x")
    claim = await jobs.claim(0)
    assert (await claim.heartbeat(0.5, link=b"http://log")).progress == "0.5"
    assert (await jobs.heartbeat(claim.id, claim.token)).link == "http://log"


def raising(error):
    async def work(claim):
        raise error

    return work


@pytest.mark.parametrize(
    "error",
    [
        *(SystemExit(1), SystemExit("no model"), SystemExit(-1), Stop(), GeneratorExit(), UnreadableError("x")),
        *(CancelledError(), BaseExceptionGroup("several", [Stop(), ValueError()]), TimeoutError(), MemoryError()),
    ],
    ids=repr,
)
async def test_whatever_is_raised_fails_the_attempt(jobs, error):
    job, blocks = await work_off(jobs, 2, raising(error))
    assert (job.state, job.dead, blocks) == ("failed", True, 2)
    assert job.error


@pytest.mark.parametrize("code", [None, 0])
async def test_a_program_that_exits_without_an_error_has_succeeded(jobs, code):
    job, blocks = await work_off(jobs, 1, raising(SystemExit(code)))
    assert (job.state, blocks) == ("succeeded", 1)
    queue = AsyncQueue(jobs.kv, "queue")
    await queue.put("x")
    with pytest.raises(SystemExit):
        async with await queue.claim(0):
            sys.exit(code)
    assert not await queue.length()


@pytest.mark.parametrize(
    "error", [KeyboardInterrupt(), asyncio.CancelledError(), BaseExceptionGroup("", [KeyboardInterrupt()])], ids=repr
)
async def test_an_interrupted_program_gives_its_job_back(jobs, error):
    await jobs.submit("x", job_id="a", attempts=2)
    for _ in range(3):
        with pytest.raises(type(error)):
            async with await jobs.claim(0):
                raise error
    job = await jobs.show("a")
    assert (job.state, job.attempt) == ("queued", 0)


class Program:
    def end(self, *_):
        sys.exit(0)


@pytest.mark.parametrize("handler", [lambda *_: sys.exit(0), Program().end], ids=["function", "method"])
async def test_a_signal_that_ends_the_program_is_no_success(jobs, handler):
    async def work():
        async with await jobs.claim(0):
            os.kill(os.getpid(), signal.SIGTERM)

    await jobs.submit("x", job_id="a", attempts=2)
    before = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(SystemExit):
            await work()
    finally:
        signal.signal(signal.SIGTERM, before)
    job = await jobs.show("a")
    assert (job.state, job.attempt) == ("queued", 0)


async def test_a_report_that_the_cluster_finds_too_large_ends_the_job(jobs, monkeypatch):
    """A cluster can have a lower limit than its clients know."""
    write = jobs._table.write

    async def limited(old, new, *conditions, **more):
        if len(new.pack()) > 1_500:
            raise ValueTooLarge
        return await write(old, new, *conditions, **more)

    monkeypatch.setattr(jobs._table, "write", limited)
    for report in (lambda claim: claim.complete("x" * 2_000), lambda claim: claim.fail("x" * 2_000, retry=False)):
        job = await jobs.submit("x")
        try:
            async with await jobs.claim(0) as claim:
                await report(claim)
        except ValueTooLarge:
            pass
        assert (await jobs.show(job.id)).state == "failed"


async def test_documents_of_earlier_versions_can_hold_other_values(jobs):
    await jobs.submit("x", job_id="a", labels={"epoch": 3})
    await (await jobs.claim(0)).complete("the result")
    stored = await jobs.kv.get("jobs/j/a")
    await jobs.kv.put("jobs/j/a", stored.replace(b'"the result"', b"0.07").replace(b'"epoch": "3"', b'"epoch": 3'))
    job = await jobs.show("a")
    assert (job.result, job.labels) == ("0.07", {"epoch": "3"})
    assert await jobs.list(labels={"epoch": 3}) == [job]


def test_a_text_of_another_class_is_stored_as_text():
    class Name(str):
        __slots__ = ()

        def __str__(self):
            return "other"

    assert type(as_text(Name("x"))) is str
    assert as_text(Name("x")) == "x"
