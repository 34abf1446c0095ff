"""`jobs.work(handler)`, with threads and with asyncio."""

import asyncio
import signal
import threading
import time

import pytest

import raftkv
from tests.contract.messages import mentions
from tests.contract.support import client_of

pytestmark = pytest.mark.interpreter


@pytest.fixture(params=["blocking", "asyncio"])
def work(request, raftkv_cluster):
    """Calls `work` of a client of its own. The handler is blocking, and asyncio runs it in a thread."""

    def work(handler, ttl=10, **options):
        if request.param == "blocking":
            with raftkv.Client() as kv:
                return kv.jobs("x", ttl=ttl).work(handler, **options)

        async def run():
            async with raftkv.connect() as kv:
                await kv.jobs("x", ttl=ttl).work(lambda claim: asyncio.to_thread(handler, claim), **options)

        return asyncio.run(run())

    return work


@pytest.fixture
def jobs(raftkv_cluster):
    with raftkv.Client() as kv:
        yield kv.jobs("x")


def test_results_and_failures(work, jobs, caplog):
    for payload in ("a", "b", "boom", "c"):
        jobs.submit(payload, job_id=payload, attempts=1)
    together = threading.Barrier(4, timeout=10)

    def handler(claim):
        together.wait()
        if claim.id == "boom":
            raise ValueError("boom")
        if claim.id == "c":
            return None
        return {"done": claim.job.payload}

    work(handler, concurrency=4, timeout=0)
    assert {job.id: job.result for job in jobs.list(state="succeeded")} == {
        "a": '{"done": "a"}',
        "b": '{"done": "b"}',
        "c": "",
    }
    assert jobs.show("boom").error.startswith("ValueError: boom")
    (record,) = caplog.records
    assert mentions(record.getMessage(), "boom")
    assert record.exc_info


@pytest.mark.slow
def test_a_signal_ends_it_in_an_orderly_way(work, jobs):
    """One job ends in time, another one does not, and a third one does not begin."""
    for name in ("quick", "slow", "next"):
        jobs.submit(name, job_id=name)
    both, former = threading.Barrier(2, timeout=60), signal.getsignal(signal.SIGTERM)

    is_stopping = threading.Event()

    def handler(claim):
        both.wait()
        if claim.id == "quick":
            assert is_stopping.wait(60)
            return
        signal.raise_signal(signal.SIGTERM)
        while claim.valid_for:
            if claim.stopping.is_set():
                is_stopping.set()
            threading.Event().wait(0.01)

    work(handler, ttl=1e6, concurrency=2, grace=1)
    assert {job.id: (job.state, job.attempt) for job in jobs.list()} == {
        "quick": ("succeeded", 1),
        "slow": ("queued", 0),
        "next": ("queued", 0),
    }
    assert signal.getsignal(signal.SIGTERM) is former


def test_a_failure_after_a_signal_gives_the_job_back(work, jobs, caplog):
    """A signal for the process group also ends the children of the handler."""
    jobs.submit("x", job_id="a", attempts=2)

    def handler(claim):
        signal.raise_signal(signal.SIGTERM)
        raise ChildProcessError("terminated")

    work(handler, ttl=1e6, grace=60)
    assert (jobs.show("a").state, jobs.show("a").attempt) == ("queued", 0)
    assert "ChildProcessError: terminated" in caplog.text


@pytest.mark.slow
def test_work_returns_only_when_no_job_is_left(work, jobs):
    """The queue is empty while the first job runs."""
    jobs.submit("x", job_id="first")
    jobs.submit("x", job_id="second", needs=["first"])

    def handler(claim):
        threading.Event().wait(0.05)
        assert claim.job.attempt > 1

    work(handler, concurrency=4, timeout=0)
    assert [(job.state, job.attempt) for job in jobs.list()] == [("succeeded", 2)] * 2


@pytest.mark.slow
def test_an_idle_worker_ends_at_a_signal(work, jobs):
    job = jobs.submit("x")
    work(lambda claim: threading.Timer(0.1, signal.raise_signal, [signal.SIGTERM]).start())
    assert jobs.show(job.id).state == "succeeded"
    assert not jobs.workers()


@pytest.mark.slow
def test_work_waits_for_the_end_of_an_outage(work, jobs, raftkv_cluster):
    first = jobs.submit("x")

    def outage():
        jobs.wait(first.id)
        raftkv_cluster.disconnect()
        time.sleep(0.4)  # about 40 s for the idle worker
        raftkv_cluster.reconnect()
        jobs.submit("x", job_id="last")

    def handler(claim):
        if claim.id == "last":
            signal.raise_signal(signal.SIGTERM)

    thread = threading.Thread(target=outage)
    thread.start()
    work(handler)
    thread.join()
    assert jobs.show("last").state == "succeeded"


def test_an_outage_ends_it_when_its_timeout_is_over(work, raftkv_cluster):
    raftkv_cluster.disconnect()
    with pytest.raises(raftkv.Unreachable):
        work(print, timeout=0)


@pytest.mark.parametrize("options", [{"concurrency": 0}, {"grace": -1}])
def test_options(work, options):
    with pytest.raises(raftkv.InvalidRequest):
        work(print, **options)


def test_iteration(jobs):
    for name in ("a", "b"):
        jobs.submit(name, job_id=name)
    for claim in jobs.claims(timeout=0):
        with claim:
            pass
    assert [job.state for job in jobs.list()] == ["succeeded"] * 2
    queue = client_of(jobs).queue("q")
    queue.put("a")
    for item in queue:
        with item:
            break
    assert queue.length() == 0


async def test_iteration_with_asyncio(kv):
    jobs, queue = kv.jobs("x"), kv.queue("q")
    await jobs.submit("a", job_id="a")
    async for claim in jobs.claims(timeout=0):
        async with claim:
            pass
    assert (await jobs.show("a")).state == "succeeded"
    await queue.put("a")
    async for item in queue:
        async with item:
            break
    assert await queue.length() == 0


def test_the_loss_of_the_programs_lease_is_no_outage(raftkv_cluster, jobs):
    """No later claim could succeed with that lease, so waiting would never end."""
    jobs.submit("a")
    with raftkv.Client() as kv, kv.lease(10) as lease, pytest.raises(raftkv.LockLost):
        kv.jobs("x", lease=lease).work(lambda claim: lease.lost.set())
