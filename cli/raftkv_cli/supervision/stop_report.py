"""Tells the user which processes of a command were stopped, because their output may be incomplete."""

import os
import signal
from typing import Final, Sequence

from raftkv.common.processes import Process
from raftkv_cli.supervision.supervisor import NEVER, Supervisor

LISTED_MAX: Final = 5
LEFT: Final = "processes that the command has left running"
FORK_SERVER_PROGRAM: Final = b"from multiprocessing.forkserver import main"
TRACKER_PROGRAM: Final = b"from multiprocessing.resource_tracker import main"


def listed(items: Sequence[object]) -> str:
    return ", ".join(map(str, items[:LISTED_MAX])) + (", ..." if len(items) > LISTED_MAX else "")


def named(processes: Sequence[Process]) -> str:
    return listed([f"{each.pid} ({each.name})" for each in processes])


class StopReport:
    """Describes the signals that a supervisor sends from now on. `whom` names the processes in each message."""

    def __init__(self, supervisor: Supervisor, whom: str = LEFT) -> None:
        self._supervisor = supervisor
        self._whom = whom
        self._reported = set(supervisor.terminated)
        self._is_kill_reported = supervisor.killed_at != NEVER

    def omit_fork_servers(self) -> None:
        """Leaves out the processes that do no work. Call this before the signal."""
        self._reported.update(each.identity for each in self._supervisor.find() if does_no_work(each))

    def take_messages(self, advice: str = "") -> list[str]:
        """Returns the messages about what was sent since the last call. The first of them ends with `advice`."""
        terminated = self._supervisor.terminated.copy()  # other threads add to it
        new = sorted(each for identity, each in terminated.items() if identity not in self._reported)
        self._reported.update(terminated)
        messages = []
        if names := named([each for each in new if _is_affected(each)]):
            messages.append(f"sent SIGTERM to {self._whom}: {names}")
        if self._supervisor.killed_at != NEVER and not self._is_kill_reported:
            self._is_kill_reported = True
            messages.append(f"killed {self._whom}, because the grace period is over")
        if messages and advice:
            messages[0] += f"; {advice}"
        return messages


def does_no_work(process: Process) -> bool:
    """Whether the process is the fork server or the resource tracker of multiprocessing, or is already exiting.

    Those two exit just after their program. The fork server's children have the same command line, but they do the
    work. The tracker may be too young to ignore SIGTERM yet. An exiting process has lost its command line.
    """
    is_fork_server = _runs(process.pid, FORK_SERVER_PROGRAM) and not _runs(process.parent, FORK_SERVER_PROGRAM)
    return is_fork_server or _runs(process.pid, TRACKER_PROGRAM) or _is_exiting(process.pid)


def _runs(pid: int, program: bytes) -> bool:
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            return program in file.read()
    except OSError:  # it has exited
        return False


def _is_exiting(pid: int) -> bool:
    """A process loses its program and its command line some time before it becomes a zombie."""
    try:
        os.readlink(f"/proc/{pid}/exe")
    except OSError as error:
        return not isinstance(error, PermissionError)
    return False


def _is_affected(process: Process) -> bool:
    # The resource tracker of multiprocessing ignores SIGTERM, and exits by itself just after its program.
    return process.state not in b"ZX" and not process.ignores(signal.SIGTERM)
