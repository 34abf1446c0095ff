"""Workers in threads, in asyncio and in the shell go through outages that are shorter than their TTL."""

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest

import raftkv
from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.long]

SEED = 1
OUTAGES_S = (3, 8, 20, 45, 140)
KINDS = ("threads", "asyncio", "shell")
JOBS_PER_OUTAGE = 8
PROGRAM = """
import asyncio, sys, time, raftkv
kind, queue, log = sys.argv[1:]

def note(claim):
    with open(log, "a") as file:
        print(claim.id, file=file)

def handler(claim):
    note(claim)
    time.sleep(claim.job.json())
    claim.heartbeat("nearly done")

async def async_handler(claim):
    note(claim)
    await asyncio.sleep(claim.job.json())

async def main():
    async with raftkv.connect() as kv:
        await kv.jobs(queue, ttl=300).work(async_handler, concurrency=2)

if kind == "asyncio":
    asyncio.run(main())
else:
    with raftkv.Client() as kv:
        kv.jobs(queue, ttl=300).work(handler, concurrency=2)
"""
# A command that starts during an outage cannot tell it from a wrong address, and ends with 4. So each worker of the
# shell has an idle twin, whose one command must last through all outages.
CLAIM = """"$0" -m raftkv_cli job claim --queue "$1" --ttl 300 -- sh -c 'echo $RAFTKV_JOB_ID >> "$0"; sleep $RAFTKV_JOB' "$2" """  # noqa: E501
LOOP = f"while :; do {CLAIM}; code=$?; [ $code = 0 ] || [ $code = 4 ] || exit $code; done"


@pytest.fixture
def start_worker(tmp_path):
    started = []

    def start(cluster, kind, queue):
        log = str(tmp_path / "begun")
        command = [sys.executable, "-c", PROGRAM, kind, queue, log]
        if kind == "shell":
            command = ["sh", "-c", LOOP if queue == kind else f"exec {CLAIM}", sys.executable, queue, log]
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": cluster.endpoints})
        started.append(subprocess.Popen(command, env=environment, start_new_session=True))
        return started[-1]

    yield start
    for process in started:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def outage(cluster, chance, seconds):
    """All members stand still, or a majority is killed."""
    is_frozen = chance.random() < 0.5
    nodes = cluster.nodes if is_frozen else chance.sample(cluster.nodes, 2)
    for node in nodes:
        node.pause() if is_frozen else node.kill()
    time.sleep(seconds)
    for node in nodes:
        node.resume() if is_frozen else node.start()
    cluster.wait_ready(60)


def test_each_job_is_done_once_and_no_worker_ends(make_cluster, start_worker, tmp_path):
    chance, cluster = random.Random(SEED), make_cluster().start()
    with raftkv.Client(cluster.endpoints, timeout=60) as kv:
        busy = [start_worker(cluster, kind, kind) for kind in KINDS for _ in range(2)]
        idle = [start_worker(cluster, kind, f"idle-{kind}") for kind in KINDS]
        queues = {name: kv.jobs(name) for kind in KINDS for name in (kind, f"idle-{kind}")}
        wait_until(lambda: all(jobs.workers() for jobs in queues.values()), "all workers", deadline_s=120)

        submitted = []

        def submit(name):
            submitted.append(f"{name}-{len(submitted)}")
            queues[name].submit(round(chance.uniform(0.1, 3), 2), job_id=submitted[-1])

        for seconds in chance.sample(OUTAGES_S, len(OUTAGES_S)):
            for name in KINDS * JOBS_PER_OUTAGE:
                submit(name)
            time.sleep(chance.uniform(0, 2))
            assert any(queues[kind].list(state="running") for kind in KINDS), "the outage meets work"
            outage(cluster, chance, seconds)

        assert [process.poll() for process in (*busy, *idle)] == [None] * (len(busy) + len(idle))
        for kind in KINDS:
            submit(f"idle-{kind}")

        def all_jobs():
            return [job for jobs in queues.values() for job in jobs.list()]

        wait_until(lambda: all(job.has_ended for job in all_jobs()), "all jobs to end", deadline_s=240)
        assert {(job.state, job.attempt) for job in all_jobs()} == {("succeeded", 1)}
        assert Counter((tmp_path / "begun").read_text().split()) == Counter(submitted)
        assert idle.pop().wait(60) == 0, "the command of the shell ends after one job"
        assert [process.poll() for process in (*busy, *idle)] == [None] * (len(busy) + len(idle))
