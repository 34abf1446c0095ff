"""The programs of the manual do what their pages say, each run as it stands there."""

import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import Iterator

import pytest

import raftkv
from tests.contract.snippets import snippets
from tests.contract.support import Cluster, Process, raftkv_environment, wait_until

pytestmark = pytest.mark.integration

PROGRAMS = [code for page in ("workers", "testing") for code in snippets(f"docs/{page}.md")]


def write(name: str, folder: Path) -> None:
    """The program with this name."""
    (program,) = (code for code in PROGRAMS if code.startswith(f"# {name}\n"))
    (folder / name).write_text(program)


@contextmanager
def started(name: str, cluster: Cluster, folder: Path) -> Iterator[Process]:
    """The program with this name, until the end of the block."""
    write(name, folder)
    environment = raftkv_environment({"RAFTKV_ENDPOINTS": cluster.endpoints})
    process = Process((sys.executable, str(folder / name)), folder / f"{name}.log", environment=environment)
    try:
        yield process
    finally:
        process.kill()


def test_the_worker(healthy, tmp_path):
    with raftkv.Client(healthy.endpoints) as kv, kv.jobs("merges") as jobs:
        first, last = jobs.submit("model-7"), jobs.submit("model-9")
        with started("worker.py", healthy, tmp_path) as worker:
            wait_until(lambda: jobs.show(last.id).state == "succeeded", "the jobs to be done")
            wait_until(lambda: jobs.show(first.id).result == "merged", "the result of the other one")
            worker.send(signal.SIGTERM)
            assert worker.wait_exit(30) == 0
        assert "merging model-7" in worker.log_text()
        assert not jobs.workers()


def test_the_tests(tmp_path):
    for name in ("merging.py", "conftest.py", "test_merging.py", "test_outage.py"):
        write(name, tmp_path)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert ran.returncode == 0 and "3 passed" in ran.stdout, ran.stdout
