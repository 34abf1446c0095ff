"""`raftkv dev`: a cluster for the first minute, which leaves nothing behind and finds its data again."""

import os
import signal
import socket
from typing import Callable

import pytest

from tests.contract.processes.dev_process import END_DEADLINE_S, Dev, is_raftkv
from tests.contract.support import RAFTKV, PortReservations, Process, run_raftkv, wait_until

pytestmark = pytest.mark.integration

StartDev = Callable[..., "Dev"]


@pytest.fixture
def start_dev(tmp_path):
    """Starts `raftkv dev` with these options; it is ended with the test."""
    started: list[Dev] = []

    def start(*options: str) -> Dev:
        output = tmp_path / f"dev-{len(started)}.out"
        process = Process([*RAFTKV, "dev", *options], tmp_path / f"dev-{len(started)}.log", stdout_path=output)
        started.append(Dev(process, output))
        return started[-1]

    yield start
    for dev in started:
        if dev.process.exit_code is None:
            dev.process.send(signal.SIGTERM)
            dev.process.wait_exit(END_DEADLINE_S)
        dev.process.kill()


@pytest.fixture
def first_port():
    """A port with five free ones above it, as the fixed layout needs them."""
    reservations = PortReservations()
    yield reservations.take_consecutive(6)
    reservations.close()


def test_ports_deaths_data_and_ends(start_dev, first_port, tmp_path):
    """Ports as fixed; a death is reported and the majority goes on; data is kept over two runs; Ctrl-C and even kill -9
    leave no member.
    """
    options = ("--port", str(first_port), "--data-dir", str(tmp_path / "data"))
    dev = start_dev(*options).wait_ready()
    assert [name for name, _, _, _ in dev.members] == ["n1", "n2", "n3"]
    for number, (_, pid, client, peer) in enumerate(dev.members):
        assert (client, peer) == (f"127.0.0.1:{first_port + 2 * number}", f"127.0.0.1:{first_port + 2 * number + 1}")
        assert is_raftkv(pid)
    os.kill(dev.members[0][1], signal.SIGKILL)
    dev.process.wait_logged("n1")
    dev.put("kept", "over a restart")
    assert dev.end(signal.SIGINT) == 0
    again = start_dev("--data-dir", str(tmp_path / "data")).wait_ready()
    assert again.endpoints == dev.endpoints
    assert again.get("kept") == b"over a restart"
    pids = [pid for _, pid, _, _ in again.members]
    again.process.kill()
    wait_until(lambda: not any(is_raftkv(pid) for pid in pids), "the members to end")


def test_one_member(start_dev):
    """The smallest cluster, ended by SIGTERM."""
    dev = start_dev("--nodes", "1", "--port", "0").wait_ready()
    dev.put("key", "value")
    assert dev.get("key") == b"value"
    assert dev.end(signal.SIGTERM) == 0


def test_taken_port_is_named(start_dev, first_port, tmp_path):
    """One line, exit code 1, no directory of members."""
    with socket.create_server(("127.0.0.1", first_port + 2)):
        done = run_raftkv("dev", "--port", str(first_port), "--data-dir", str(tmp_path / "data"), is_forked=False)
    assert done.returncode == 1
    assert str(first_port + 2).encode() in done.stderr
    assert len(done.stderr.splitlines()) == 1, done.stderr.decode()
