"""A lost answer changes nothing for a job, an item or a merge, on either engine.

Each life is run again and again. The connection breaks in place of its first reply, then of its second, and so on.
"""

import itertools
import threading
from pathlib import Path

import pytest

import raftkv
from raftkv_jepsen.machines.etcd_program import binary
from tests.support.cases import first_in_ci
from tests.support.etcd import OverEtcd
from tests.support.relay import Relay


@pytest.fixture(params=["raftkv", "etcd"])
def server(request):
    """The scheme of the endpoint, and the address of the one member that the client reaches."""
    if request.param == "raftkv":
        yield "", request.getfixturevalue("healthy").leader().client_endpoint
        return
    if binary() is None:
        pytest.skip("etcd is not installed")
    with OverEtcd(1) as cluster:
        cluster.start()
        yield "etcd://", cluster.leader().client_endpoint


def states(jobs):
    return {job.id: (job.state, job.attempt) for job in jobs.list()}


def job_with_a_dependent(kv, name, folder):
    with kv.jobs(name, ttl=600) as jobs:
        jobs.submit("x", job_id="prepare")
        jobs.submit("x", job_id="train", needs=["prepare"])
        with jobs.claim(timeout=30) as claim:
            claim.heartbeat("half")
            claim.guard().put(f"{name}-result", "1")
        assert states(jobs) == {"prepare": ("succeeded", 1), "train": ("queued", 0)}


def job_that_does_not_succeed(kv, name, folder):
    with kv.jobs(name, ttl=600) as jobs:
        jobs.submit("x", job_id="train", attempts=1)
        jobs.claim(timeout=30).nack()
        assert jobs.claim(timeout=30).fail("broken").state == "failed"
        jobs.retry("train")
        assert jobs.cancel("train").state == "cancelled"
        jobs.remove("train")
        assert jobs.list() == []


def jobs_in_batches(kv, name, folder):
    ran, stop = [], threading.Event()

    def handler(claim):
        ran.append(claim.job.payload)
        if len(ran) == 3:
            stop.set()

    with kv.jobs(name, ttl=600) as jobs:
        submitted = jobs.submit_all(["a", "b", "c"])
        jobs.work(handler, concurrency=2, timeout=30, grace=30, stop=stop)
        assert sorted(ran) == ["a", "b", "c"]
        assert states(jobs) == {job.id: ("succeeded", 1) for job in submitted}


def item(kv, name, folder):
    with kv.queue(name, ttl=600, attempts=2) as queue:
        queue.put("merge")
        queue.claim(timeout=30).nack()
        with queue.claim(timeout=30) as claim:
            assert (claim.text, claim.attempt) == ("merge", 2)
        assert queue.items() == []


def merge(kv, name, folder):
    def add(old, new):
        Path(new).write_text(f"{Path(old).read_text() if old else ''}+")

    with kv.lock(name, ttl=600, timeout=30) as lock:
        lock.publish(f"{name}-total", add, folder=folder, once=f"{name}-merged")
        assert Path(lock.publish(f"{name}-total", add, folder=folder)).read_text() == "++"
    assert not kv.lock(name).locked()


@pytest.mark.parametrize(
    "life", first_in_ci([job_with_a_dependent, job_that_does_not_succeed, jobs_in_batches, item, merge])
)
def test_each_answer_can_be_lost(server, life, tmp_path):
    scheme, address = server
    for number in itertools.count():
        with Relay(address) as relay, raftkv.Client(scheme + relay.address, timeout=30) as kv:
            relay.cut_at_reply(number)
            life(kv, f"lost-answers/{life.__name__}-{number}", tmp_path)
            if not relay.replies_lost_count:
                break
    assert number > 5
