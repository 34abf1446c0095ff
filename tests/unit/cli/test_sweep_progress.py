"""The progress of a sweep, on a terminal and in a log."""

import os
import sys
import threading

import pytest

from raftkv import JobSummary
from raftkv_cli.jobs import sweep
from raftkv_cli.jobs.sweep import ProgressReport, commands_in, with_bar
from raftkv_cli.spec import Failed


def test_one_failure_among_thousands_is_in_the_bar():
    line = with_bar(JobSummary(succeeded=2499, failed=1, running=8, queued=2492))
    assert line == "[###########x>...........] 2500 of 5000 ended: 2499 succeeded, 1 failed, 8 running, 2492 queued"


def test_a_log_gets_a_line_for_each_tenth(capsys):
    with ProgressReport() as report:
        for done in range(1001):
            report.show(JobSummary(succeeded=done, queued=1000 - done))
    lines = capsys.readouterr().err.splitlines()
    assert (len(lines), lines[1]) == (10, "raftkv job: 100 of 1000 ended: 100 succeeded, 900 queued")


def test_a_terminal_gets_one_line_that_is_cleared_at_the_end(monkeypatch):
    screen, terminal = os.openpty()
    monkeypatch.setenv("TERM", "xterm")
    with open(screen, "rb", buffering=0) as shown, open(terminal, "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr)
        with ProgressReport() as report:
            report.show(JobSummary(queued=2))
        text = b""
        while text.count(b"\x1b[K") < 2:
            text += shown.read(1000)
    assert text == b"\r[........................] 0 of 2 ended: 2 queued\x1b[K\r\x1b[K"


def test_the_progress_reports_once_why_no_job_runs(monkeypatch):
    said, has_said = [], threading.Event()
    monkeypatch.setattr(sweep, "IDLE_S", 0.001)
    monkeypatch.setattr(
        sweep, "write_message", lambda _, text: (said.append(text), text == "paused" and has_said.set())
    )
    with ProgressReport(lambda: "paused") as report:
        report.show(JobSummary(running=1, queued=1))
        assert not has_said.wait(0.02)
        report.show(JobSummary(succeeded=1, queued=1))
        assert has_said.wait(10)
        has_said.clear()
        assert not has_said.wait(0.02)
    assert said.count("paused") == 1


def test_a_line_that_a_shell_would_continue_is_refused():
    assert commands_in("# a \\\necho \\\\\n") == ["echo \\\\"]
    with pytest.raises(Failed, match="line 2 ends with a backslash"):
        commands_in("true\necho a \\\r\n  --lr 1\n")
