"""A Slurm for each test, and a shell on its login node."""

import os
import shutil
from contextlib import ExitStack

import pytest

import raftkv
from raftkv_jepsen.machines.process import log_tail
from tests.slurm.daemons import PROGRAMS, in_debian_13, running_slurm
from tests.slurm.dispatcher import HEADER
from tests.slurm.installed_site import running_site
from tests.support.replay import PROJECT
from tests.support.runners import Login


@pytest.fixture
def slurm(request):
    """With a version as its parameter, it has two nodes."""
    if os.geteuid() or not all(map(shutil.which, PROGRAMS)):
        pytest.skip("needs root, and the package slurm-wlm")
    version = getattr(request, "param", "")
    with running_slurm(2 if version else 1, in_debian_13() if version == "24.11" else ()) as running:
        yield running


@pytest.fixture
def shell(slurm, healthy, tmp_path):
    """Starts a script in the test's folder, as on a login node."""
    with ExitStack() as stack:
        yield Login(tmp_path, stack, {"RAFTKV_ENDPOINTS": healthy.endpoints, **slurm.variables}, slurm.prefix).start
    for log in sorted(tmp_path.glob("*.out")):
        print(log.name, log_tail(log))


@pytest.fixture
def jobs(healthy, tmp_path):
    (tmp_path / "header.sh").write_text(HEADER)
    shutil.copy(PROJECT / "tests/support/trainer.py", tmp_path)
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("train") as queue:
        kv.delete_prefix("train/")
        yield queue


@pytest.fixture
def site(slurm, make_cluster, tmp_path, tmp_path_factory):
    with running_site(slurm, make_cluster(), tmp_path, tmp_path_factory.mktemp("wheel")) as running:
        yield running
