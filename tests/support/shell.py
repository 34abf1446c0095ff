"""An interactive bash on a pseudo-terminal, as a user has it."""

import os
import pty
import re
import select
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from raftkv_jepsen.machines.process import raftkv_environment
from tests.support.systems import IS_LINUX
from tests.support.waiting import wait_until

PROMPT = "READY> "


class Shell:
    def __init__(self, environment):
        self.text = ""
        self.pid, self._terminal = pty.fork()
        if self.pid == 0:
            os.execvpe(
                "bash", ["bash", "--norc", "--noprofile", "-i"], raftkv_environment({"PS1": PROMPT, **environment})
            )
        self.wait(PROMPT)

    def type(self, keys):
        """Types keys; `wait` then looks at what is printed from now on."""
        self.text = ""
        os.write(self._terminal, keys.encode())

    def wait(self, pattern, deadline_s=30.0):
        """What was printed, once the pattern is in it."""
        ends_at = time.monotonic() + deadline_s
        while not re.search(pattern, self.text):
            left_s = max(0.0, ends_at - time.monotonic())
            assert select.select([self._terminal], [], [], left_s)[0], f"no {pattern!r} in {self.text!r}"
            self.text += os.read(self._terminal, 4096).decode(errors="replace")
        return self.text

    def wait_foreground(self):
        """Until the shell has given the terminal to a job. Keys like Ctrl-Z that come earlier are lost."""
        wait_until(lambda: os.tcgetpgrp(self._terminal) != self.pid, "a job in the foreground")

    def run(self, line):
        """Runs a line; returns its output and its exit code."""
        self.type(f"{line}; echo code=$?\n")
        before, code = re.split(r"code=(?=\d)", self.wait(r"code=\d+\r"))
        self.wait(PROMPT)
        return before, int(code.split()[0])

    def hang_up(self):
        """Closes the terminal: the shell and its jobs get SIGHUP."""
        if self._terminal >= 0:
            os.close(self._terminal)
            self._terminal = -1

    def close(self):
        self.hang_up()
        for _ in range(100):
            if os.waitpid(self.pid, os.WNOHANG)[0]:
                return
            time.sleep(0.05)
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


def state_of(pid):
    """The letter that ps shows; empty if there is no such process."""
    if not IS_LINUX:
        return subprocess.run(["ps", "-o", "state=", "-p", str(pid)], capture_output=True, text=True).stdout.strip()[:1]
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return ""


def descendants(pid):
    """The pids of all processes below this one, parents before their children."""
    found = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True, check=False).stdout.split()
    return [below for child in found for below in (int(child), *descendants(child))]
