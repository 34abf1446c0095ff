"""More on the subject of test_cli_job_machines.py of tests/contract: the tests that need internals."""

import pytest

from raftkv.client.recipes.base.adapter import run
from raftkv.jobs.model.resources import RUNS_COMMANDS
from raftkv.jobs.placement.records import MachineRecord, pack
from raftkv.jobs.storage.keys import FleetKeys


def test_a_machine_whose_presence_has_ended_is_not_answering(cli, recording_cluster):
    jobs = recording_cluster.kv.jobs("jobs", worker="gpu-1:7", ttl=300, resources=RUNS_COMMANDS)
    jobs.submit("x")
    with jobs.claim(0):
        assert b"not answering" in cli("job", "workers").stdout
        lease = recording_cluster.kv.lease_grant(10).id
        recording_cluster.kv.put(
            FleetKeys(b"jobs/").machine(lease), pack(MachineRecord("gpu-1:7", {}, {}, [], "")), lease=lease
        )
        assert b"raftkv.runs" not in cli("job", "workers").stdout
        assert b"busy" in cli("job", "workers").stdout


@pytest.mark.parametrize(("free", "jobs"), [(0, None), (4, 1)], ids=["version 0.4.0", "on a lost GPU"])
def test_a_machine_that_works_for_another_queue_is_not_idle(cli, recording_cluster, free, jobs):
    lease = recording_cluster.kv.lease_grant(300, lease_id=7).id
    record = MachineRecord("gpu-1:7", {"gpu": 4}, {"gpu": free}, ["jobs", "other"], "", jobs=jobs)
    recording_cluster.kv.put("jobs/v/w7", '{"name": "gpu-1:7", "resources": {"gpu": 4}}', lease=lease)
    recording_cluster.kv.put(FleetKeys(b"jobs/").machine(lease), pack(record), lease=lease)
    for queue, state in (("jobs", "busy"), ("other", "partly_drained"), ("other", "draining")):
        assert [one["state"] for one in cli("job", "workers", "-o", "json").document] == [state]
        recording_cluster.kv.jobs(queue).drain("gpu-1")


def test_show_names_the_machines_of_a_running_job_that_do_not_answer(cli, recording_cluster):
    jobs = recording_cluster.kv.jobs("jobs", worker="gpu-1:7", ttl=300)
    job, queue = jobs.submit("x", job_id="a"), jobs._async
    run(queue._job_worker.starter.start(job, [], run(queue._shared_lease.enter()), amounts={"cpu": 1}))
    assert b"not answering: gpu-1:7;" in cli("job", "show", "a").stdout
    lease = recording_cluster.kv.lease_grant(10).id
    recording_cluster.kv.put(
        FleetKeys(b"jobs/").machine(lease), pack(MachineRecord("gpu-1:7", {}, {}, [], "")), lease=lease
    )
    assert cli("job", "show", "a", "-o", "json").document["silent_workers"] == []
