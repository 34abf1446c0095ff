"""An installation outside of the checkout: `raftkv dev &`, followed at once by a put and a get."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request

import pytest

from raftkv_jepsen.machines.ports import PortReservations
from raftkv_jepsen.machines.process import Process, raftkv_environment
from tests.support.wheel import build_wheel

pytestmark = pytest.mark.integration

START_S_MAX = 60  # of a member on a busy machine
PIP = ("-m", "pip", "--quiet", "--disable-pip-version-check", "install")


@pytest.fixture
def port():
    """A port with a free one above it.

    The test has bound it, so that no other program gets what the client sends early.
    """
    reservations = PortReservations()
    number = reservations.take_consecutive(2)
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a member can listen on it all the same
        held.bind(("127.0.0.1", number))
        yield number
    reservations.close()


def check_first_minutes(raftkv, environment, port, tmp_path):
    """`raftkv` is the start of a command line. The client waits until the cluster has started."""

    def run(*words):
        options = ("--endpoints", f"127.0.0.1:{port}", "--timeout", str(START_S_MAX))
        done = subprocess.run(
            [*raftkv, *options, *words], env=environment, cwd=tmp_path, capture_output=True, text=True
        )
        assert done.returncode == 0, (done.stderr, dev.log_text())
        return done.stdout

    options = ("--nodes", "1", "--port", str(port), "--data-dir", str(tmp_path / "data"))
    dev = Process([*raftkv, "dev", *options], tmp_path / "dev.log", environment=environment)
    try:
        assert run("put", "greeting", "hello") == "OK\n"
        assert run("get", "greeting") == "hello\n"
        etcd_range = f"http://127.0.0.1:{port}/v3/kv/range", b'{"key": "Z3JlZXRpbmc="}'  # greeting
        with urllib.request.urlopen(*etcd_range, timeout=START_S_MAX) as answer:
            assert json.load(answer)["kvs"][0]["value"] == "aGVsbG8=", "hello"
        dev.send(signal.SIGINT)
        assert dev.wait_exit(START_S_MAX) == 0
    finally:
        dev.kill()


def test_wheel(port, tmp_path):
    """Installed beside the packages of this environment, and run as `python -m raftkv`."""
    site = tmp_path / "site"
    wheel = build_wheel(tmp_path)
    subprocess.run([sys.executable, *PIP, "--no-deps", "--no-index", "--target", site, wheel], check=True)
    shutil.rmtree(tmp_path / "source")
    environment = raftkv_environment({"PYTHONPATH": str(site)})
    where = [sys.executable, "-c", "import raftkv, raftkv_cli; print(raftkv.__file__, raftkv_cli.__file__)"]
    found = subprocess.run(where, env=environment, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert found.count(str(site)) == 2, found
    check_first_minutes([sys.executable, "-m", "raftkv"], environment, port, tmp_path)


@pytest.mark.long
def test_git_url(port, project, tmp_path):
    """The last commit, installed in an environment of its own: the extra `server` has all that a member needs."""
    if not (project / ".git").exists():
        pytest.skip("these sources are no git checkout, and a git URL needs one")
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    url = f"raftkv[server] @ git+file://localhost{project}"
    constraints = ("--constraint", project / "constraints.txt")
    subprocess.run([tmp_path / "venv/bin/python", *PIP, *constraints, url], check=True)
    environment = {name: text for name, text in os.environ.items() if not name.startswith(("RAFTKV_", "PYTHON"))}
    check_first_minutes([str(tmp_path / "venv/bin/raftkv")], environment, port, tmp_path)
