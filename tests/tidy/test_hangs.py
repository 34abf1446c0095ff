"""A test that hangs fails with its name and stacks, whatever it does with the alarm (tests/support/hangs.py)."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.support.hangs import limit_s

HANGS = """
import contextlib, signal, threading

def wait_for_ever():
    threading.Event().wait()

def test_waits():
    wait_for_ever()

def test_swallows_the_failure():
    with contextlib.suppress(BaseException):
        wait_for_ever()

def test_leaves_a_thread():
    (thread := threading.Thread(target=wait_for_ever, daemon=False)).start()
    wait_for_ever()

def test_cannot_be_interrupted():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    wait_for_ever()
"""


@pytest.mark.parametrize(
    ("name", "options"),
    [
        pytest.param("test_leaves_a_thread", [], marks=pytest.mark.slow),
        pytest.param("test_waits", [], marks=pytest.mark.long),
        pytest.param("test_waits", ["-n1"], marks=pytest.mark.long),
        pytest.param("test_swallows_the_failure", [], marks=pytest.mark.long),
        pytest.param("test_cannot_be_interrupted", [], marks=pytest.mark.long),
        pytest.param("test_cannot_be_interrupted", ["-n2", "--dist=loadfile"], marks=pytest.mark.long),
    ],
)
def test_a_hang_fails_once_with_its_name_and_stacks(project, tmp_path, name, options):
    (tmp_path / "test_it.py").write_text(HANGS)
    plugins = ["-p", "tests.support.hangs", "-p", "xdist.plugin"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--hang-after=1", *options, f"test_it.py::{name}"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(project), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 1, done.stdout
    assert "in wait_for_ever" in done.stderr and f"in {name}" in done.stderr, done.stderr
    assert done.stderr.count("Timeout (") <= 1, "the test was repeated after an exit"


@pytest.mark.parametrize(
    ("markers", "of_file", "niceness", "expected_s"),
    [
        (set(), {}, 0, 120),
        ({"slow"}, {}, 0, 600),
        ({"slow"}, {}, 10, 1800),
        ({"slow", "integration"}, {}, 0, 240),
        ({"slow"}, {"PHASE_S_MAX": 900}, 0, 900),
        ({"long"}, {}, 0, 0),
        ({"long", "integration"}, {}, 0, 600),
        ({"long", "integration"}, {"PHASE_S_MAX": 2100}, 0, 2100),
    ],
)
def test_the_limit_follows_from_tier_file_and_priority(monkeypatch, markers, of_file, niceness, expected_s):
    monkeypatch.setattr(os, "nice", lambda _: niceness)
    config = SimpleNamespace(option=SimpleNamespace(hang_after=None))
    assert limit_s(SimpleNamespace(config=config, module=SimpleNamespace(**of_file)), markers) == expected_s
