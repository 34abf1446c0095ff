"""Both clients, with default settings, behind a real haproxy while leaders are killed."""

import asyncio
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field

import pytest

import raftkv
from raftkv_jepsen.machines.haproxy import HaproxyNetwork
from raftkv_jepsen.machines.netns import NamespacesUnavailable
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]

KILLS = 10
ADDS_PER_JOB = 5


@pytest.fixture
def balancer():
    try:
        network = HaproxyNetwork(3)
    except NamespacesUnavailable as error:
        pytest.skip(str(error))
    with closing(network), network.entered():
        yield network


@dataclass
class Seen:
    counted: list[int] = field(default_factory=list)
    watched: list[int] = field(default_factory=list)
    submitted: list[str] = field(default_factory=list)
    ran: list[str] = field(default_factory=list)


def use_blocking(endpoint, seen, stop):
    with (
        ThreadPoolExecutor(1) as pool,
        raftkv.Client(endpoint) as kv,
        kv.lock("blocking/lock") as lock,
        kv.watch("blocking/count") as watch,
    ):
        jobs, finished, events = kv.jobs("blocking"), threading.Event(), iter(watch)
        worker = pool.submit(jobs.work, lambda claim: seen.ran.append(claim.job.id), stop=finished)
        while not stop.is_set():
            job_id = f"job-{len(seen.submitted)}"
            jobs.submit("work", job_id=job_id)
            for _ in range(ADDS_PER_JOB):
                seen.counted.append(kv.increment("blocking/count"))
            for _ in range(ADDS_PER_JOB):
                seen.watched.append(int(next(events).value))
            assert jobs.wait(job_id).state == "succeeded"
            lock.check()
            seen.submitted.append(job_id)
        finished.set()
        worker.result()


async def use_asyncio(endpoint, seen, stop):
    async def handle(claim):
        seen.ran.append(claim.job.id)

    async with raftkv.connect(endpoint) as kv, kv.lock("asyncio/lock") as lock, kv.watch("asyncio/count") as watch:
        jobs, finished, events = kv.jobs("asyncio"), asyncio.Event(), aiter(watch)
        worker = asyncio.create_task(jobs.work(handle, stop=finished))
        while not stop.is_set():
            job_id = f"job-{len(seen.submitted)}"
            await jobs.submit("work", job_id=job_id)
            for _ in range(ADDS_PER_JOB):
                seen.counted.append(await kv.increment("asyncio/count"))
            for _ in range(ADDS_PER_JOB):
                seen.watched.append(int((await anext(events)).value))
            assert (await jobs.wait(job_id)).state == "succeeded"
            lock.check()
            seen.submitted.append(job_id)
        finished.set()
        await worker


def test_locks_watches_jobs_and_counters_outlast_killed_leaders(balancer, make_cluster):
    cluster = make_cluster(places=balancer.places()).start()
    for place in balancer.places():
        with pytest.raises(TimeoutError):
            socket.create_connection(tuple(place.advertise.split(":")), timeout=0.5)
    blocking, asynchronous, stop, errors = Seen(), Seen(), threading.Event(), []

    def run(program):
        try:
            program()
        except BaseException as error:
            errors.append(error)

    def wait_for_more_jobs():
        goals = [(seen, len(seen.submitted) + 3) for seen in (blocking, asynchronous)]
        wait_until(lambda: errors or all(len(seen.submitted) >= goal for seen, goal in goals), "more jobs to succeed")
        if errors:
            raise errors[0]

    programs = (
        lambda: use_blocking(balancer.endpoint, blocking, stop),
        lambda: asyncio.run(use_asyncio(balancer.endpoint, asynchronous, stop)),
    )
    # The threads are daemons, because a program whose watch has missed an event waits forever.
    threads = [threading.Thread(target=run, args=(program,), daemon=True) for program in programs]
    for thread in threads:
        thread.start()
    try:
        for _ in range(KILLS):
            wait_for_more_jobs()
            cluster.leader().kill()
            killed_at = time.monotonic()
            wait_for_more_jobs()
            print(f"both clients finished three more jobs {time.monotonic() - killed_at:.2f} s after the kill")
            cluster.start()
    finally:
        stop.set()
    wait_until(lambda: not any(thread.is_alive() for thread in threads), "the programs to finish")
    assert not errors
    for seen in (blocking, asynchronous):
        assert seen.counted == seen.watched == list(range(1, ADDS_PER_JOB * len(seen.submitted) + 1))
        assert seen.ran == seen.submitted
