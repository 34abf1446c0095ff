"""Unchanged torchft trains on while its replicas, its hosts and members fail.

How much of its speed it keeps depends on the machine's load, so torchft_rate.py measures that.
"""

import os
import random
import signal

import pytest

from .torchft_job import Job

pytestmark = pytest.mark.crowd

PHASE_S_MAX = 1_500  # of a test, see tests/support/hangs.py
KILLS = 20
FROZEN_S = 10


@pytest.mark.long
@pytest.mark.parametrize("version", ["torchft", "torchft-nightly"])
def test_eight_replicas_while_something_fails_again_and_again(real_cluster, start, tmp_path, version):
    job = Job(start, real_cluster, tmp_path, hosts=8, version=version, step_s=0.5)
    job.wait_for_all()
    draw = random.Random(version)
    for number in range(KILLS):
        job.fail(number, draw)
        job.wait_for_steps(f"after failure {number}")
        job.wait_for_all()

    frozen = job.replica(3)
    os.kill(frozen, signal.SIGSTOP)
    assert job.run_for(FROZEN_S), "a frozen process"
    os.kill(frozen, signal.SIGCONT)
    job.wait_for_all()

    frozen = job.leader()
    processes = job.hosts[frozen].pid, job.replica(frozen)
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    assert job.run_for(FROZEN_S), "a frozen host, with the elected lighthouse"
    for process in processes:
        os.kill(process, signal.SIGCONT)
    job.wait_for_all()

    hosts = list(job.hosts)
    for member in real_cluster.nodes[:2]:
        member.kill()
    job.run_for(60)
    for member in real_cluster.nodes[:2]:
        member.start()
    job.wait_for_steps("after a minute without a majority")
    assert job.hosts == hosts, "no replica has ended meanwhile"
    job.check()
