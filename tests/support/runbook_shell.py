"""The shell in which the tests of the runbooks type, on a machine or in a container."""

from subprocess import CompletedProcess
from typing import Callable

from tests.support.waiting import wait_until

WAIT_SECONDS = 90.0


class Shell:
    """A shell on one machine, which keeps the exported variables from line to line."""

    def __init__(self, execute: Callable[[str], CompletedProcess[str]], logs: Callable[[], str]) -> None:
        self._execute, self._logs = execute, logs
        self._exports = ["unset RAFTKV_ENDPOINTS"]

    def ask(self, line: str) -> CompletedProcess[str]:
        return self._execute("\n".join([*self._exports, line]))

    def type(self, *lines: str) -> str:
        """Returns all that the lines print. Each must succeed, or is repeated if its comment says "until"."""
        shown = ""
        for line in lines:
            if line.startswith("export "):
                self._exports.append(line)
            elif "until" in line.partition(" #")[2]:
                self.wait(lambda line=line: self.ask(line).returncode == 0, line)
            else:
                done = self.ask(line)
                assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}\n{self._logs()}"
                shown += done.stdout + done.stderr
        return shown

    def wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, what, deadline_s=WAIT_SECONDS, interval_s=0.5, seen=self._logs)
