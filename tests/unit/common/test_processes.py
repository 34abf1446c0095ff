"""The parser of /proc/PID/stat, and the programs that use it without site-packages."""

import os
import signal
import subprocess
import sys

import pytest

from raftkv.common.processes import Process, parse_stat, read_process, read_processes
from tests.support.systems import needs_linux

FIELDS = b"T 7 8 9 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 555 0 0 0 0 0 0 0 0 0 0 2 16384 0 0 0 17 1 0 0 0 0 0\n"


@pytest.mark.parametrize("name", ["python3", "a) S 1 (b", "two\nlines", ""])
def test_a_name_can_contain_anything(name):
    process = parse_stat(b"12 (%b) %b" % (name.encode(), FIELDS))
    assert process == Process(
        555, 12, parent=7, group=8, ignored_signals=2, state=b"T", caught_signals=16384, session=9, name=name
    )
    assert (process.ignores(signal.SIGINT), process.catches(signal.SIGINT), process.handles_sigterm) == (
        True,
        False,
        True,
    )


def test_an_empty_file_means_that_the_process_is_gone():
    with pytest.raises(ProcessLookupError):
        parse_stat(b"")


@needs_linux("/proc")
def test_this_process_is_read_and_a_missing_one_is_left_out():
    (own,) = read_processes([os.getpid(), 2**31 - 1])
    assert (own.pid, own.parent, own.group, own.session) == (os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0))
    assert own.identity == read_process(os.getpid()).identity


@needs_linux("/proc")
@pytest.mark.slow
def test_the_watchdog_of_torchrun_finds_the_parser(project):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as rank:
        words = [sys.executable, "-I", "-S", project / "raftkv/torch/watchdog.py"]
        subprocess.run(words, input=b"%d\n" % rank.pid, check=True, timeout=60)
    assert rank.returncode == -signal.SIGKILL
