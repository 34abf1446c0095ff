"""Unchanged torchft trains on while its replicas, its lighthouses and members of the cluster fail."""

import os
import signal

from tests.support.waiting import wait_until

from .programs import finish
from .torchft_job import Job, torchft_environment, torchft_script


def test_a_job_survives_the_loss_of_a_host_and_of_the_leader(real_cluster, start, tmp_path):
    """The host has the elected lighthouse and a replica. A member of the cluster is lost with it: its leader."""
    job = Job(start, real_cluster, tmp_path, hosts=3, version="torchft", step_s=0.1)
    job.wait_for_all()
    lost, leader = job.leader(), real_cluster.leader()
    replica = job.replica(lost)
    job.hosts[lost].kill()
    os.kill(replica, signal.SIGKILL)
    leader.kill()
    step = job.step
    wait_until(lambda: job.step > step + 5, "further steps", deadline_s=60, seen=job.report)
    job.check()


def test_torchfts_own_tests_of_its_lighthouse(real_cluster, start):
    finish(start(*torchft_script("lighthouse_tests.py", real_cluster.endpoints), **torchft_environment()))
