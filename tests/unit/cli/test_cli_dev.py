"""`raftkv dev` from start to end in this process, with fake members."""

import os
import re
import signal

import pytest

from raftkv_cli.commands import dev
from tests.unit.cli.fake_members import FakeMembers


@pytest.fixture(autouse=True)
def fake_members(monkeypatch):
    monkeypatch.setattr(dev, "LocalCluster", FakeMembers)


@pytest.fixture
def after(monkeypatch):
    """`after(name, action)`: each call of this function of dev is followed by the action, with the same argument."""

    def patch(name, action):
        real = getattr(dev, name)
        monkeypatch.setattr(dev, name, lambda argument: (real(argument), action(argument)))

    return patch


@pytest.fixture
def when_ready(after):
    """`when_ready(signal, member)`: when dev says `ready`, that member gets the signal; without one, this process."""

    def send(number, member=None):
        pids = {None: os.getpid()}
        after("announce", lambda cluster: pids.update({name: each.pid for name, each in cluster.members.items()}))
        after("print_line", lambda line: line == "ready" and os.kill(pids[member], number))
        return pids

    return send


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_members_are_announced_and_end_with_the_signal(cli, when_ready, tmp_path, number):
    when_ready(number)
    code, stdout, stderr = cli("dev", "--port", "0", "--data-dir", str(tmp_path / "d"))
    lines = stdout.decode().splitlines()
    assert (code, stderr) == (0, "")
    assert lines[-1] == "ready"
    for count, line in enumerate(lines[:-1], 1):
        name, pid, client, peer = line.split()
        assert name == f"n{count}"
        assert client.startswith("client=127.0.0.1:")
        assert peer.startswith("peer=127.0.0.1:")
        with pytest.raises(ProcessLookupError):
            os.kill(int(pid.removeprefix("pid=")), 0)
    assert len(lines) == 4
    again = cli("dev", "--data-dir", str(tmp_path / "d"))
    assert [line.split()[2:] for line in again.stdout.decode().splitlines()] == [line.split()[2:] for line in lines]


@pytest.mark.slow
def test_a_temporary_directory_is_deleted(cli, when_ready, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    when_ready(signal.SIGINT)
    assert cli("dev", "--port", "0", "--nodes", "1").code == 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_a_killed_member_is_reported_and_the_others_continue(cli, after, when_ready):
    def end(_):
        os.kill(pids["n1"], 0)  # the others are there
        os.kill(os.getpid(), signal.SIGTERM)

    pids = when_ready(signal.SIGKILL, "n2")
    after("report_exit", end)
    code, _, stderr = cli("dev", "--port", "0")
    assert code == 0
    assert stderr.startswith("n2 was killed by SIGKILL; last lines of its log ")
    assert "  fake listens\n" in stderr


@pytest.mark.slow
def test_a_member_that_has_ended_is_started_again_on_request(cli, after, when_ready):
    lines = []
    when_ready(signal.SIGKILL, "n2")
    after("report_exit", lambda _: os.kill(os.getpid(), signal.SIGUSR1))
    after("print_line", lines.append)
    after("print_line", lambda _: len(lines) == 5 and os.kill(os.getpid(), signal.SIGTERM))
    code, _, stderr = cli("dev", "--port", "0")
    assert (code, len(lines)) == (0, 5)
    assert f"kill -USR1 {os.getpid()}" in stderr
    assert [lines[4].split()[part] for part in (0, 2, 3)] == [lines[1].split()[part] for part in (0, 2, 3)]
    assert lines[4] != lines[1], "another process"


def test_a_cluster_that_cannot_start_says_why(cli, monkeypatch):
    monkeypatch.setattr(FakeMembers, "script", "raise SystemExit('no such luck')")
    code, stdout, stderr = cli("dev", "--port", "0", "--nodes", "1")
    assert code == 1
    assert b"ready" not in stdout
    assert "n1 ended with exit code 1" in stderr
    assert "  no such luck\n" in stderr
    assert stderr.endswith("raftkv dev: the cluster did not start: a member ended\n")


@pytest.mark.slow
def test_dev_exits_when_no_member_is_running_and_keeps_the_data(cli, when_ready, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    when_ready(signal.SIGKILL, "n1")
    code, stdout, stderr = cli("dev", "--port", "0", "--nodes", "1")
    assert code == 1
    assert stdout.decode().splitlines()[-1] == "ready"
    (directory,) = tmp_path.iterdir()
    assert (directory / "n1" / "log").exists()
    assert stderr.endswith(f"all members have ended; to start them again: raftkv dev --data-dir {directory}\n")
    assert "kill -USR1" not in stderr


@pytest.mark.slow
@pytest.mark.parametrize("is_temporary", [True, False])
def test_a_terminal_shows_the_endpoints_and_whether_the_data_stays(
    cli, when_ready, monkeypatch, tmp_path, is_temporary
):
    monkeypatch.setattr(dev, "is_interactive", lambda: True)
    when_ready(signal.SIGINT)
    lines = cli("dev", "--port", "0", *(() if is_temporary else ("--data-dir", str(tmp_path)))).stdout.decode()
    assert f"export RAFTKV_ENDPOINTS={','.join(re.findall('client=([^ ]+)', lines))}\n" in lines
    assert ("data: deleted at Ctrl-C" in lines) == is_temporary
