"""Machines of `job work` of both versions share a queue and a pool, whichever of them places the jobs."""

import subprocess
from contextlib import ExitStack

import pytest

import raftkv
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("placer", ["old", "new"])
def test_machines_of_both_versions_share_a_queue_and_a_pool(make_cluster, old, new, placer, tmp_path):
    (node,) = make_cluster(size=1).nodes
    new.start(node)
    versions = {"old": old, "new": new}
    with raftkv.Client(node.client_endpoint) as kv, ExitStack() as workers:
        new.run(*new.raftkv, "pool", "create", "p", "slots=4", RAFTKV_ENDPOINTS=node.client_endpoint)
        jobs = kv.jobs("q")

        def start_worker(name):
            version = versions[name]
            options = ["--queue", "q", "--pool", "p", "--name", name, "--resources", "slots=2,cpu=4"]
            folders = ["--logs", str(tmp_path / name), "--state-dir", str(tmp_path / f"{name}-state")]
            environment = version.environment(RAFTKV_ENDPOINTS=node.client_endpoint)
            worker = subprocess.Popen([*version.raftkv, "job", "work", *options, *folders], env=environment)
            workers.callback(worker.wait, 60)
            workers.callback(worker.terminate)
            wait_until(lambda: name in {each.machine for each in jobs.workers()}, f"the {name} worker", deadline_s=60)
            return worker

        def ended(job):
            wait_until(lambda: jobs.show(job.id).has_ended, f"the end of job {job.id}", deadline_s=60)
            return jobs.show(job.id)

        # The machine that runs the first job alone is the placer, and stays it.
        first = start_worker(placer)
        assert ended(jobs.submit("true", resources={"slots": 1})).state == "succeeded"
        start_worker("new" if placer == "old" else "old")

        def run_mix():
            submitted = [jobs.submit("sleep 0.5", resources={"slots": 1 + number % 2}) for number in range(8)]
            done = [ended(job) for job in submitted]
            assert {(job.state, job.attempt) for job in done} == {("succeeded", 1)}
            return {log["machine"] for job in done for log in job.logs}

        gang = jobs.submit("true", workers=2, resources={"slots": 2})
        assert run_mix() == {"old", "new"}
        assert ended(gang).state == "succeeded"
        first.terminate()
        assert first.wait(60) == 0
        assert run_mix() == {"old", "new"} - {placer}
        wait_until(lambda: not kv.pool("p").queue(), "the pool to have no grant and no request")
