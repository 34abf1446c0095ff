"""Kills the ranks of an agent that is itself killed. Otherwise they would train on beside the next round.

This file is also the watchdog's program, which imports little so that it starts fast. Its stdin is a pipe from the
agent, and each line lists the ranks that run from then on. The pipe closes when the agent exits or is killed.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import Iterable

if __name__ == "__main__":  # The watchdog is started with `-I -S`, so the library is not on its path.
    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))

from raftkv.common.processes import read_process


class Watchdog:
    """The agent's side of the watchdog's process. The constructor raises OSError."""

    def __init__(self) -> None:
        import subprocess

        from raftkv.client.process import fork

        command = [sys.executable, "-I", "-S", __file__]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0, start_new_session=True)
        assert self._process.stdin is not None, "it is a pipe"
        self._pipe = self._process.stdin
        fork.register(self)

    def watch(self, pids: Iterable[int]) -> None:
        """Replace the list of ranks."""
        with suppress(OSError, ValueError):  # somebody has killed the watchdog, or it was closed
            self._pipe.write(" ".join(map(str, pids)).encode() + b"\n")

    def close(self) -> None:
        """Stop the watchdog, which first kills the ranks that are still listed."""
        self._pipe.close()
        self._process.wait()

    def on_forked(self) -> None:
        """A rank that is forked from the agent must not keep the pipe open."""
        self._pipe.close()


def _start_time(pid: int) -> int | None:
    """When a process has started, or None if it has exited or there is no /proc."""
    with suppress(OSError):
        return read_process(pid).started_ticks
    return None


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # systemd and Slurm send them to all processes at once
    ranks: dict[int, int | None] = {}
    for line in sys.stdin:
        ranks = {pid: _start_time(pid) for pid in map(int, line.split())}
    killed: set[int] = set()
    for pid, started in ranks.items():
        if _start_time(pid) in (started, None):  # otherwise another process has this pid by now
            for kill in (os.killpg, os.kill):  # a rank that runs a function has no process group of its own
                with suppress(OSError):
                    kill(pid, signal.SIGKILL)
                    killed.add(pid)
    if pids := ", ".join(map(str, sorted(killed))):
        with suppress(OSError):
            os.write(2, f"raftkv: killed the processes of ranks that torchrun has left running: pid {pids}\n".encode())


if __name__ == "__main__":
    main()
