"""Chooses which processes of a job get SIGTERM, and when.

A program that handles SIGTERM gets it alone, and its descendants only when it has ended. It may need them while it
saves, as a training script needs the workers of its DataLoader. Or it passes the signal on, as torchrun does. A shell
does neither, so its children get the signal at once.
"""

import os
import signal
from contextlib import suppress
from typing import Final, Iterable

from raftkv_cli.supervision.supervisor import NEVER, Process, Supervisor, read_processes, send_each

SHELLS: Final = frozenset(["sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "mksh", "tcsh", "zsh"])


class JobSupervisor(Supervisor):
    """The supervisor of a job. SIGKILL goes to all processes, as for any other command."""

    def __init__(self, group: int, *, is_adopting: bool) -> None:
        super().__init__(group, is_adopting=is_adopting)
        self._handling: set[int] = set()
        """The processes that have got SIGTERM and handle it."""
        self._spared: dict[int, int] = {}
        """The start time of each process that has not got SIGTERM yet, by its pid."""

    def terminate(self) -> None:
        if found := self.find():
            self._terminate(found)
        else:  # there is no /proc
            super().terminate()

    def kill_if_due(self, latest: float = NEVER) -> None:
        """Also sends SIGTERM to the processes whose parent has ended since the last call."""
        self._terminate(each for each in read_processes(self._spared) if each.started_ticks == self._spared[each.pid])
        super().kill_if_due(latest)

    def _terminate(self, processes: Iterable[Process]) -> None:
        """Sends SIGTERM to those that are not spared. Parents must come before their children."""
        spared, chosen = dict[int, int](), []
        for each in processes:
            if each.parent in self._handling or each.parent in spared:
                spared[each.pid] = each.started_ticks
            else:
                chosen.append(each.pid)
                if each.caught_signals >> (signal.SIGTERM - 1) & 1 and not is_shell(each.pid):
                    self._handling.add(each.pid)
        self._spared = spared
        send_each(chosen, signal.SIGTERM)


def is_shell(pid: int) -> bool:
    with suppress(OSError):  # it has ended, or belongs to another user
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")).removesuffix(" (deleted)") in SHELLS
    return False
