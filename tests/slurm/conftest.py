"""A Slurm for each test, and a shell on its login node."""

import os
import shlex
import shutil
import sys
from contextlib import ExitStack

import pytest

import raftkv
from raftkv_jepsen.machines.process import Process, log_tail, raftkv_environment
from tests.slurm.daemons import PROGRAMS, in_debian_13, running_slurm
from tests.slurm.dispatcher import PAGE
from tests.support.replay import PROJECT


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
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/slurm").symlink_to(PROJECT / "tests/slurm/copied_example")
    python = ["env", f"PYTHONPATH={PROJECT}:{PROJECT}/cli", "/usr/bin/python3"] if slurm.prefix else [sys.executable]
    (tools := tmp_path / "bin").mkdir()
    for name, words in {"raftkv": [*python, "-m", "raftkv"], "python": python}.items():
        (tools / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (tools / name).chmod(0o755)
    variables = {"PATH": f"{tools}:{os.environ['PATH']}", "RAFTKV_ENDPOINTS": healthy.endpoints, **slurm.variables}
    with ExitStack() as stack:

        def start(script):
            process = Process(
                [*slurm.prefix, "sh", "-ec", script], tmp_path / "shell.out", environment=raftkv_environment(variables)
            )
            stack.callback(process.kill)
            return process

        yield start
    for log in sorted(tmp_path.glob("*.out")):
        print(log.name, log_tail(log))


@pytest.fixture
def jobs(healthy, tmp_path):
    (tmp_path / "header.sh").write_text(PAGE["bash"])
    shutil.copy(PROJECT / "tests/support/trainer.py", tmp_path)
    with raftkv.Client(healthy.endpoints, timeout=30) as kv, kv.jobs("train") as queue:
        kv.delete_prefix("train/")
        yield queue
