"""`raftkv dev` from start to end in this process, with stand-ins for the members."""

import os
import signal

import pytest

from raftkv_cli.commands import dev
from raftkv_cli.local_cluster import Member

from .test_cli_local_cluster import StandIns


@pytest.fixture(autouse=True)
def stand_ins(monkeypatch):
    monkeypatch.setattr(dev, "LocalCluster", StandIns)


def send_on_ready(monkeypatch: pytest.MonkeyPatch, number: signal.Signals) -> None:
    """When dev says `ready`, this process gets the signal."""
    print_line = dev.print_line

    def say_and_send(line: str) -> None:
        print_line(line)
        if line == "ready":
            os.kill(os.getpid(), number)

    monkeypatch.setattr(dev, "print_line", say_and_send)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_members_are_announced_and_end_with_the_signal(cli, monkeypatch, tmp_path, number):
    send_on_ready(monkeypatch, number)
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


def test_a_temporary_directory_is_deleted(cli, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    send_on_ready(monkeypatch, signal.SIGINT)
    assert cli("dev", "--port", "0", "--nodes", "1").code == 0
    assert list(tmp_path.iterdir()) == []


def test_a_killed_member_is_reported_and_the_others_continue(cli, monkeypatch):
    pids: list[int] = []
    announce, report_exit = dev.announce, dev.report_exit

    def note_pids(cluster: StandIns) -> None:
        announce(cluster)
        pids.extend(member.pid for member in cluster.members.values())

    def say_and_kill(line: str) -> None:
        if line == "ready":
            os.kill(pids[1], signal.SIGKILL)

    def report_and_end(member: Member) -> None:
        report_exit(member)
        os.kill(pids[0], 0)  # the others are there
        os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(dev, "announce", note_pids)
    monkeypatch.setattr(dev, "print_line", say_and_kill)
    monkeypatch.setattr(dev, "report_exit", report_and_end)
    code, _, stderr = cli("dev", "--port", "0")
    assert code == 0
    assert stderr.startswith("n2 was killed by SIGKILL; last lines of its log ")
    assert "  stand-in listens\n" in stderr


def test_a_member_that_has_ended_is_started_again_on_request(cli, monkeypatch):
    print_line, report_exit = dev.print_line, dev.report_exit
    lines: list[str] = []

    def say_and_kill(line: str) -> None:
        print_line(line)
        lines.append(line)
        if line == "ready":
            os.kill(int(lines[1].split()[1].removeprefix("pid=")), signal.SIGKILL)
        elif len(lines) == 5:
            os.kill(os.getpid(), signal.SIGTERM)

    def report_and_ask(member: Member) -> None:
        report_exit(member)
        os.kill(os.getpid(), signal.SIGUSR1)

    monkeypatch.setattr(dev, "print_line", say_and_kill)
    monkeypatch.setattr(dev, "report_exit", report_and_ask)
    code, _, stderr = cli("dev", "--port", "0")
    assert (code, len(lines)) == (0, 5)
    assert f"kill -USR1 {os.getpid()}" in stderr
    assert [lines[4].split()[part] for part in (0, 2, 3)] == [lines[1].split()[part] for part in (0, 2, 3)]
    assert lines[4] != lines[1], "another process"


def test_a_cluster_that_cannot_start_says_why(cli, monkeypatch):
    monkeypatch.setattr(StandIns, "script", "raise SystemExit('no such luck')")
    code, stdout, stderr = cli("dev", "--port", "0", "--nodes", "1")
    assert code == 1
    assert b"ready" not in stdout
    assert "n1 ended with exit code 1" in stderr
    assert "  no such luck\n" in stderr
    assert stderr.endswith("raftkv dev: the cluster did not start: a member ended\n")


def test_it_ends_when_no_member_is_running(cli, monkeypatch):
    print_line = dev.print_line

    def say_and_kill(line: str) -> None:
        print_line(line)
        if line.startswith("n1 "):
            pids.append(int(line.split()[1].removeprefix("pid=")))
        if line == "ready":
            os.kill(pids[0], signal.SIGKILL)

    pids: list[int] = []
    monkeypatch.setattr(dev, "print_line", say_and_kill)
    code, stdout, stderr = cli("dev", "--port", "0", "--nodes", "1")
    assert code == 1
    assert stdout.decode().splitlines()[-1] == "ready"
    assert stderr.endswith("raftkv dev: all members have ended\n")
