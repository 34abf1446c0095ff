"""Most of the CPU time of a short `raftkv lock` goes to imports, so it must not load large modules without need."""

import pytest

from tests.contract.support import run_raftkv

pytestmark = pytest.mark.integration

LARGE = {"argparse", "asyncio", "ctypes", "dataclasses", "inspect", "shutil", "ssl", "tempfile"}


def test_a_command_under_a_lock_imports_no_large_module(healthy):
    environment = {"RAFTKV_ENDPOINTS": healthy.endpoints, "PYTHONPROFILEIMPORTTIME": "1"}
    ran = run_raftkv("lock", "imports", "--", "true", environment=environment)
    imported = {line.rpartition("|")[2].strip() for line in ran.stderr.decode().splitlines()}
    assert ran.returncode == 0
    assert "subprocess" in imported
    assert imported & LARGE == set()
