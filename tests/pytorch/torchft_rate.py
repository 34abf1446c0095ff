"""A benchmark for a quiet machine, `make bench-torchft`: how many steps remain when something fails every 30 s."""

import random
import sys

import pytest

from .torchft_job import Job

PHASE_S_MAX = 1_500  # of a test, see tests/support/hangs.py
ROUNDS, KINDS_OF_FAILURE, INTERVAL_S = 4, 3, 30


@pytest.mark.long
@pytest.mark.parametrize("version", ["torchft", "torchft-nightly"])
def test_eight_replicas_keep_nine_tenths_of_their_rate(real_cluster, start, tmp_path, version):
    job, draw = Job(start, real_cluster, tmp_path, hosts=8, version=version, step_s=0.5), random.Random(version)
    undisturbed = disturbed = 0
    for _ in range(ROUNDS):
        job.wait_for_all()
        undisturbed += job.run_for(INTERVAL_S)
        for kind in range(KINDS_OF_FAILURE):
            job.fail(kind, draw)
            disturbed += job.run_for(INTERVAL_S)
    kept = disturbed / KINDS_OF_FAILURE / undisturbed
    sys.stdout.write(
        f"{version}: {undisturbed / ROUNDS / INTERVAL_S:.2f} steps/s, and {kept:.0%} of it with failures\n"
    )
    assert kept >= 0.9
