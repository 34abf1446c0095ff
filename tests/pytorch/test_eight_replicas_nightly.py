"""The nightly version of torchft under failures."""

import pytest

from .torchft_job import train_through_failures

PHASE_S_MAX = 1_500  # of a test, see tests/conftest.py


@pytest.mark.long
def test_eight_replicas_while_something_fails_every_30_seconds(cluster, start, tmp_path):
    train_through_failures(cluster, start, tmp_path, "torchft-nightly")
