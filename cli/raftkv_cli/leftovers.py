"""The processes that a command has left running at its end. What is held is given up only after they have ended.

A shell ends at once at SIGTERM, while the program that it has started may still write its checkpoint. So the end of the
command is not the end of its work. Only a command that has succeeded by itself may leave a daemon behind.
"""

import os
import signal
import threading
import time
from contextlib import suppress
from typing import Iterator, NamedTuple, Sequence

from raftkv_cli import process_tree
from raftkv_cli.output import write_message

KEEP, END, WAIT = "keep", "end", "wait"
SILENT_SECONDS = 1.0
LISTED_MAX = 5
NEVER = float("inf")


class Rules(NamedTuple):
    """How the processes of a command are ended."""

    grace_seconds: float
    """Between SIGTERM and SIGKILL."""
    is_grace_given: bool = False
    """The user has chosen that time. Only then it also limits leftovers after a signal to this process."""
    leftovers: str = ""
    """KEEP, END or WAIT, after a command that has ended by itself. Empty: KEEP after a success, otherwise END."""
    ttl_seconds: float = NEVER
    verb: str = ""

    @property
    def orphan_grace_seconds(self) -> float:
        """The grace after this process was killed. Its lease then lasts for about two thirds of its time to live."""
        return min(self.grace_seconds, self.ttl_seconds / 2)


class Process(NamedTuple):
    """What /proc says about a process."""

    pid: int
    parent: int
    group: int
    started_ticks: int
    ignored_signals: int
    """One bit for each signal."""


def read_processes(pids: Sequence[int]) -> Iterator[Process]:
    for pid in pids:
        with suppress(OSError):  # it has ended, or there is no /proc
            fields = process_tree.status(pid)
            yield Process(pid, *(int(fields[place]) for place in (1, 2, 19, 30)))


class Sent(NamedTuple):
    """A signal to the command's group, and the processes of the machine that existed just before it."""

    number: int
    pids: frozenset[int]
    ticks: int
    """By the clock of `Process.started_ticks`. It tells a later process with the same pid, but is too coarse alone."""

    @classmethod
    def now(cls, number: int) -> "Sent":
        pids = frozenset(process_tree.all_pids())
        seconds = time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else 0.0
        return cls(number, pids, int(seconds * os.sysconf("SC_CLK_TCK")))

    def is_after_start_of(self, process: Process) -> bool:
        return process.pid in self.pids and process.started_ticks <= self.ticks


class Leftovers:
    """Those of one command. `forwarded` has the signals that stop this process, and grows when another one arrives."""

    def __init__(self, group: int, mark: str, rules: Rules, forwarded: Sequence[Sent], lost: threading.Event) -> None:
        self._group = group
        self._mark = mark
        self._rules = rules
        self._forwarded = forwarded
        self._lost = lost
        self._sent: Sent | None = None
        """The signal that has told the command's group to end."""
        self._told: set[int] = set()

    def after_own_end(self, code: int) -> None:
        """Nobody has told the command to end."""
        choice = self._rules.leftovers or (END if code else KEEP)
        if choice == END:
            if process_tree.send(self._group, self._mark, signal.SIGTERM):
                process_tree.send(self._group, self._mark, signal.SIGCONT)
            self._wait(self._rules.grace_seconds)
        elif choice == WAIT:
            self._wait(NEVER)

    def after_signal(self, sent: Sent) -> None:
        """The command's group got the signal that stops this process. By default they have as long as the command."""
        self._sent = sent
        self._wait(self._rules.grace_seconds if self._rules.is_grace_given else NEVER)

    def after_notice(self, sent: Sent) -> None:
        """The command's group got the SIGTERM of a time limit, whose thread kills them when the time is over."""
        self._sent = sent
        self._wait(NEVER)

    def after_loss(self) -> None:
        """The thread that waits for the loss ends them."""
        self._wait(NEVER)

    def _wait(self, seconds: float) -> None:
        """Returns when all have ended. Kills them after `seconds`, or when the grace after a second signal is over."""
        began, seen = time.monotonic(), len(self._forwarded)
        kill_at, is_killed, is_said = began + seconds, False, False
        known: list[int] = []
        while pids := process_tree.remaining(self._group, self._mark, known):
            if len(self._forwarded) > seen:
                seen, known = len(self._forwarded), []
                if is_killed or self._lost.is_set():
                    process_tree.send(self._group, self._mark, signal.SIGKILL)
                    return  # they may hang in the kernel, or belong to another user
                self._sent, self._told = self._forwarded[-1], set()
                if seen > 1 or self._rules.is_grace_given:
                    kill_at = min(kill_at, time.monotonic() + self._rules.grace_seconds)
            if self._sent and pids != known:
                self._tell_orphans(pids, self._sent)
            known = pids
            if time.monotonic() >= kill_at:
                # A killed process can take seconds to free its memory, so the waiting goes on.
                is_killed = process_tree.send(self._group, self._mark, signal.SIGKILL)
            elif not is_said and time.monotonic() >= began + SILENT_SECONDS:
                is_said = True
                listed = ", ".join(map(str, pids[:LISTED_MAX])) + (", ..." if len(pids) > LISTED_MAX else "")
                write_message(self._rules.verb, f"waiting for processes that the command has started: {listed}")
            time.sleep(process_tree.POLL_SECONDS)

    def _tell_orphans(self, pids: Sequence[int], sent: Sent) -> None:
        """SIGTERM to those that the signal has missed, and that have no parent left to pass it on.

        The others are left alone: a second signal could end a program in the middle of what it does about the first.
        So are all that were started after the signal: they may be what writes the checkpoint.
        """
        untold = [each for each in read_processes(pids) if sent.is_after_start_of(each) and each.pid not in self._told]
        orphans = [each for each in untold if each.parent not in pids and self._was_missed(each, sent.number)]
        groups = {each.group for each in orphans} - {self._group}
        # Parents come first: a script whose program has ended would go on with its next line.
        chosen = sorted((each.started_ticks, each.pid) for each in untold if each in orphans or each.group in groups)
        self._told.update(pid for _, pid in chosen)
        for pid in [pid for _, pid in chosen if not process_tree.is_told_by_leader(pid)]:
            with suppress(OSError):  # it has ended, or belongs to another user
                os.kill(pid, signal.SIGTERM)
                os.kill(pid, signal.SIGCONT)

    def _was_missed(self, process: Process, number: int) -> bool:
        # What a script starts with & ignores Ctrl-C, and what it starts with nohup ignores SIGHUP.
        is_ignored = bool(process.ignored_signals >> (number - 1) & 1)
        return is_ignored or process.group != self._group
