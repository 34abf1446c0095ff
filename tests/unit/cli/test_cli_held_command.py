"""Signals that arrive while a held command starts or a lock is held without one, and those of a time limit."""

import itertools
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from typing import Mapping, Sequence
from unittest import mock

import pytest

from raftkv.common.processes import read_process
from raftkv_cli.call import Call
from raftkv_cli.connection.settings import Settings
from raftkv_cli.main import signals_as_exceptions
from raftkv_cli.supervision import held_command, supervisor
from raftkv_cli.supervision.leftovers import Leftovers, Rules, Sent
from raftkv_cli.supervision.supervisor import MARK_VARIABLE, Supervisor
from tests.support.cases import first_quick
from tests.support.systems import needs_linux
from tests.support.waiting import wait_until

HOLD = held_command.hold_until_signal.__code__


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_between_the_lock_and_the_command_reaches_the_command(monkeypatch, number):
    """Otherwise it would end only this process, and the command would continue without the lock."""
    real = held_command.start
    started: list[subprocess.Popen[bytes]] = []

    def start(command: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes] | int":
        os.kill(os.getpid(), number)
        child = real(command, environment)
        assert isinstance(child, subprocess.Popen)
        started.append(child)
        return child

    monkeypatch.setattr(held_command, "start", start)
    handler = signal.getsignal(number)
    assert held_command.run_while_held(["sleep", "100"], {}, threading.Event(), Rules(1.0)) == (128 + number, number)
    assert started[0].returncode == -number
    assert signal.getsignal(number) is handler


def signal_on_first_output(monkeypatch: pytest.MonkeyPatch, number: signal.Signals) -> None:
    monkeypatch.setattr("raftkv_cli.call.write_line", lambda text: os.kill(os.getpid(), number))


def signal_during_the_wait(monkeypatch: pytest.MonkeyPatch, number: signal.Signals) -> None:
    """Sends it while the main thread, in which the handler runs, has locked the event that it waits for."""
    real = threading.Condition.wait

    def wait(self: threading.Condition, timeout: float | None = None) -> bool:
        if threading.current_thread() is threading.main_thread() and sys._getframe(2).f_code is HOLD:
            os.kill(os.getpid(), number)
        return real(self, timeout)

    monkeypatch.setattr(threading.Condition, "wait", wait)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("send", [signal_on_first_output, signal_during_the_wait])
def test_a_signal_after_the_first_output_is_a_normal_end(monkeypatch, send, number):
    """A script that reads the token and then sends a signal gets exit code 0, and the process ends."""
    send(monkeypatch, number)
    with signals_as_exceptions():
        held_command.hold_until_signal(
            Call({}, {}, "value", Settings()), {"token": 7}, "7", threading.Event(), "lock m"
        )


def test_a_command_that_ignores_sigterm_is_killed_on_the_slowest_machine(monkeypatch):
    """Each look at the clock is ten seconds after the last one."""
    words = ["sh", "-c", "trap '' TERM; echo ready; while :; do sleep 1; done"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, process_group=0) as child:
        assert child.stdout is not None
        child.stdout.readline()
        monkeypatch.setattr(supervisor, "lease_clock", itertools.count(0, 10).__next__)
        Supervisor(child.pid, "no such mark").end(0.3, patience_seconds=1.3)
        monkeypatch.undo()
        try:
            assert child.wait(10) == -signal.SIGKILL
        finally:
            child.kill()


@pytest.mark.parametrize("has_proc", [pytest.param(True, marks=needs_linux("/proc")), False])
def test_a_command_gets_sigterm_once_and_sigkill_at_the_earliest_deadline(monkeypatch, has_proc):
    """Without /proc, as on macOS, its process group is ended."""
    words, told, killpg, is_folder = ["sh", "-c", "trap '' TERM; echo ready; read line"], [], os.killpg, os.path.isdir
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0) as child:
        child.stdout.readline()
        monkeypatch.setattr(os.path, "isdir", lambda path: has_proc if path == "/proc/self" else is_folder(path))
        monkeypatch.setattr(os, "killpg", lambda group, number: (told.append(number), killpg(group, number)))
        command = Supervisor(child.pid)
        command.stop(600)
        command.kill_if_due()
        assert command.running() == [child.pid]
        command.stop(0)
        command.stop(600)
        command.kill_if_due()
        assert (child.wait(10), command.running()) == (-signal.SIGKILL, [])
    assert [number for number in told if number] == [signal.SIGTERM, signal.SIGCONT, signal.SIGKILL]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and timeout")
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_program_under_timeout_gets_sigterm_only_from_that(monkeypatch, is_lost):
    words, told, kill = ["timeout", "100", "sh", "-c", "echo ready; exec sleep 100"], [], os.kill
    environment = {**os.environ, MARK_VARIABLE: (mark := os.urandom(8).hex())}
    with subprocess.Popen(words, stdout=subprocess.PIPE, env=environment) as child:
        child.stdout.readline()
        # Until it has noted the pid of its child and waits, timeout exits at a signal without passing that on.
        wait_until(lambda: read_process(child.pid).state == b"S", "timeout to wait for its child")
        monkeypatch.setattr(os, "kill", lambda pid, number: (told.append((pid, number)), kill(pid, number)))
        if is_lost:
            Supervisor(0, mark).end(60)
        else:
            Leftovers(Supervisor(0, mark), Rules(60), [], threading.Event()).after_signal(Sent.now(signal.SIGTERM))
    assert [pid for pid, number in told if number == signal.SIGTERM] == [child.pid]


EXITS_THREAD_BY_THREAD = """
import ctypes, os, sys, threading
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(75))).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@needs_linux("/proc")
def test_the_exit_code_of_an_orphan_is_awaited_until_its_last_thread_has_exited(monkeypatch):
    codes, ended = [], threading.Event()
    ended.set()
    with subprocess.Popen([sys.executable, "-S", "-c", EXITS_THREAD_BY_THREAD], stdin=subprocess.PIPE) as orphan:
        wait_until(lambda: read_process(orphan.pid).state == b"Z", "its first thread to exit")
        monkeypatch.setattr(held_command, "all_pids", lambda: [orphan.pid])
        monkeypatch.setattr(held_command, "LAST_THREAD_SECONDS", 60.0)
        # The last thread exits only after the first try to reap it.
        monkeypatch.setattr(held_command, "time", mock.Mock(wraps=time, sleep=lambda _: orphan.stdin.close()))
        held_command.reap_orphans(set(), ended, codes.append)
    assert codes == [75]


@pytest.mark.parametrize("words", [("job", "claim"), ("queue", "claim", "q")])
def test_a_held_command_sends_no_request_without_a_temporary_directory(cli, recording_cluster, monkeypatch, words):
    """In a read-only container, a worker would use up the attempts of all jobs."""

    def find_none() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "gettempdir", find_none)
        code, _, stderr = cli(*words, "--", "true")
    assert (code, "No usable temporary directory" in stderr) == (1, True)
    assert recording_cluster.asked == []


@pytest.mark.parametrize(
    ("content", "code", "text"),
    first_quick(
        [
            ("exit 7\n", 7, ""),
            ("#! /bin/sh -e\nexit 7\n", 7, ""),
            ("#!/bin/sh\r\nexit 7\r\n", 127, "line ends of Windows"),
            ("#!/no/such/python3 -u\n", 127, "there is no '/no/such/python3'"),
        ]
    ),
)
def test_scripts_run_as_in_a_shell(tmp_path, capfd, content, code, text):
    script = tmp_path / "script"
    script.write_bytes(content.encode())
    script.chmod(0o755)
    assert held_command.run_while_held([str(script)], {}, threading.Event(), Rules(1.0)).code == code
    assert held_command.check_runnable([str(script)]) == (0 if code == 7 else code)
    assert text in capfd.readouterr().err


def test_a_command_over_its_time_limit_is_killed_before_the_slow_search_for_its_children():
    """The next holder's command starts at the limit, however long that search takes."""
    supervised = mock.create_autospec(Supervisor, instance=True)
    limit = held_command.TimeLimit(threading.Event(), seconds_left=lambda: 0.0)
    limit.notice.set()
    held_command.enforce_time_limit(limit, supervised, ended=threading.Event(), lost=threading.Event())
    assert limit.was_exceeded
    assert supervised.mock_calls[-2:] == [mock.call.send(signal.SIGKILL), mock.call.end(0.0)]


@pytest.mark.slow
@pytest.mark.parametrize(("valid_later", "code"), [(600.0, 0), (0.0, 1)], ids=["renewed", "lost"])
def test_a_command_does_not_start_on_a_lease_that_is_about_to_expire(tmp_path, valid_later, code):
    validities, started = iter([3.0, 3.0]), tmp_path / "started"
    rules = Rules(5.0, ttl_seconds=600.0, grace_before_expiry_seconds=5.0)
    outcome = held_command.run_while_held(
        ["touch", str(started)], {}, threading.Event(), rules, valid_for=lambda: next(validities, valid_later)
    )
    assert (outcome.code, started.exists()) == (code, code == 0)
