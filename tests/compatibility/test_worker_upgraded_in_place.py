"""An earlier release's `raftkv job work` keeps running jobs after its package has been replaced by this version."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import msgpack
import pytest

import raftkv
from tests.support.systems import needs_linux
from tests.upgrade import old_version
from tests.upgrade.installation import unpacked

from .record_surface import running_member

pytestmark = [needs_linux("`job work`"), pytest.mark.integration, pytest.mark.slow]


def install(checkout, site):
    """Replace the two packages, as pip does."""
    for package in (checkout / "raftkv", checkout / "cli/raftkv_cli"):
        shutil.rmtree(site / package.name, ignore_errors=True)
        shutil.copytree(package, site / package.name)


@pytest.mark.parametrize("commit", [old_version.RELEASE_0_9_0, old_version.LAST_RELEASE], ids=["0.9", "last"])
def test_a_running_worker_starts_the_supervisors_of_this_version(commit, project, tmp_path):
    site = tmp_path / "site-packages"
    install(unpacked(commit, tmp_path, "raftkv", "cli"), site)
    # Without -S, the finder of an editable installation would supply the modules that the folder lacks.
    words = [sys.executable, "-S", "-P", "-m", "raftkv_cli", "job", "work", "--queue", "q", "--name", "m"]
    words += ["--logs", tmp_path / "logs", "--state-dir", tmp_path / "state"]
    path = f"{site}{os.pathsep}{Path(msgpack.__file__).parents[1]}"
    with running_member() as endpoint, raftkv.Client(endpoint, timeout=60) as kv, kv.jobs("q") as jobs:
        with subprocess.Popen(words, env={**os.environ, "PYTHONPATH": path, "RAFTKV_ENDPOINTS": endpoint}) as worker:
            try:
                assert jobs.wait(jobs.submit("true").id, timeout=60).state == "succeeded"
                install(project, site)
                ended = [jobs.wait(jobs.submit(each, attempts=1).id, timeout=60) for each in ("true", "exit 3")]
            finally:
                worker.terminate()
        assert [(job.state, job.attempt) for job in ended] == [("succeeded", 1), ("failed", 1)]
        assert "exit code 3" in ended[1].error
        assert worker.returncode == 0
