"""A signal that is repeated while a stopped program exits does not change its exit code."""

import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

REPEATS_DURING_TEARDOWN = """
import functools, os, signal, sys, raftkv

number, is_stopped = int(sys.argv[1]), sys.argv[2] == "True"

class Repeater:
    __del__ = staticmethod(functools.partial(os.kill, os.getpid(), number))

repeater = Repeater()
with raftkv.stoppable() as check:
    if is_stopped:
        signal.raise_signal(number)
    check()
"""

HANGS_AT_EXIT = """
import atexit, signal, time

@atexit.register
def hang():
    signal.raise_signal(signal.SIGTERM)
    print("ignored", flush=True)
    later = time.monotonic() + stop_signals.REPORT_S
    time.monotonic = lambda: later
    signal.raise_signal(signal.SIGTERM)

import raftkv
from raftkv.client.process import stop_signals

with raftkv.stoppable():
    signal.raise_signal(signal.SIGTERM)
"""


def run(project, code, *arguments):
    words = [sys.executable, "-c", code, *map(str, arguments)]
    return subprocess.run(words, cwd=project, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
@pytest.mark.parametrize("is_stopped", [True, False])
def test_a_signal_during_the_interpreter_s_teardown_is_ignored_only_after_a_stop(project, number, is_stopped):
    ended = run(project, REPEATS_DURING_TEARDOWN, int(number), is_stopped)
    assert (ended.returncode, ended.stderr) == (75 if is_stopped else -number, "")


def test_a_stopped_program_that_hangs_in_an_exit_function_can_still_be_terminated(project):
    ended = run(project, HANGS_AT_EXIT)
    assert (ended.returncode, ended.stdout) == (-signal.SIGTERM, "ignored\n")
