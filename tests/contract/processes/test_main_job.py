"""examples/main_job.py, which `make run` runs, works as it stands there."""

import sys

import pytest

from tests.contract.snippets import PROJECT
from tests.contract.support import Process, raftkv_environment

pytestmark = [pytest.mark.integration, pytest.mark.long]


def test_no_acknowledged_write_is_lost(tmp_path):
    words = (sys.executable, str(PROJECT / "examples" / "main_job.py"))
    job = Process(words, tmp_path / "log", environment=raftkv_environment({"KEEP": "0"}))
    try:
        assert job.wait_exit(500) == 0, job.log_text()
    finally:
        job.kill()
