"""Handles leftovers: the processes that are still running when a command exits.

The lock or claim is released only after they have exited. A shell exits at once on SIGTERM, while the program that it
started may still be writing a checkpoint, so the command's exit is not the end of its work. `Rules` says whether a
command that has exited by itself may leave a daemon behind.
"""

import os
import signal
import threading
import time
from typing import NamedTuple, Sequence

from raftkv.common.processes import Process, all_pids, paths_open_for_writing, read_process
from raftkv_cli.output import write_message
from raftkv_cli.supervision.stop_report import StopReport, does_no_work, listed, named
from raftkv_cli.supervision.supervisor import NEVER, Supervisor, lease_clock, runs_under_timeout

KEEP, END, WAIT = "keep", "end", "wait"
SILENT_SECONDS = 1.0
REPORT_SECONDS = 600.0
"""A wait for leftovers names them after SILENT_SECONDS, and then at this interval."""
DAEMON_ADVICE = "; if they are daemons, write --leftovers keep or --leftovers end"


class Rules(NamedTuple):
    """How the processes of a command are stopped."""

    grace_seconds: float
    """The time between SIGTERM and SIGKILL."""
    is_grace_given: bool = False
    """Whether the user gave --grace. Only then does it also limit leftovers after this process's first stop signal."""
    leftovers: str = ""
    """The user's choice of what to do after the command exits by itself: KEEP, END or WAIT. See `choice_after`."""
    ttl_seconds: float = NEVER
    verb: str = ""
    grace_before_expiry_seconds: float | None = None
    """The grace period with which all processes are stopped before the lease can expire. With None, they are not."""
    is_killed_by_executor: bool = False
    """Whether Slurm or Kubernetes decides on SIGKILL. They can repeat SIGTERM, which then starts no grace period."""
    default_after_success: str = KEEP

    def choice_after(self, code: int) -> str:
        """KEEP, END or WAIT, for a command that has exited by itself with this code."""
        return self.leftovers or (END if code else self.default_after_success)

    @property
    def orphan_grace_seconds(self) -> float:
        """The grace period if this process is killed.

        It must be over before the lease expires. About 2/3 of the TTL is left.
        """
        return min(self.grace_seconds, self.ttl_seconds / 2)


class Sent(NamedTuple):
    """A signal sent to the command's process group, with the pids that existed on the machine just before."""

    number: int
    pids: frozenset[int]
    ticks: int
    """When the signal was sent, on the clock of `Process.started_ticks`.

    The time detects a pid that was reused later. It is too coarse to be used without `pids`.
    """

    @classmethod
    def now(cls, number: int) -> "Sent":
        return cls(number, frozenset(all_pids()), int(lease_clock() * os.sysconf("SC_CLK_TCK")))

    def is_after_start_of(self, process: Process) -> bool:
        return process.pid in self.pids and process.started_ticks <= self.ticks


class Leftovers:
    """The leftovers of one command. Each public method handles a way in which the command can have exited.

    `forwarded` lists the stop signals that were forwarded to the command, and grows when another one arrives.
    `result` is the path of the file or folder that the command has to write, if it has one.
    """

    def __init__(
        self, supervisor: Supervisor, rules: Rules, forwarded: Sequence[Sent], lost: threading.Event, result: str = ""
    ) -> None:
        self._supervisor = supervisor
        self._rules = rules
        self._forwarded = forwarded
        self._lost = lost
        self._signalled: set[int] = set()
        self._report = StopReport(supervisor)
        self._result = result
        self.stopped_writers: list[Process] = []
        """The leftovers of a successful command that got SIGTERM or SIGKILL while they were writing its result."""
        self.were_awaited = False
        """Whether the command has exited by itself, and its work has gone on in leftovers."""

    def after_own_exit(self, code: int) -> None:
        """The command exited without being told to. Keeps, stops or awaits the leftovers, as the rules say."""
        choice, supervisor = self._rules.choice_after(code), self._supervisor
        if choice == END:
            self._report.omit_fork_servers()
            guards_result = bool(self._result) and code == 0
            if guards_result:
                # Otherwise a process could open the result between the check and its SIGTERM. `stop` resumes them.
                supervisor.send(signal.SIGSTOP)
                self.stopped_writers = self._writers()
            supervisor.stop(self._rules.grace_seconds)
            # The leftovers of a failed merge have nothing to finish, and waiting for them could keep the lock for ever.
            # The user of a dispatcher cannot give the option.
            has_no_advice = (self._result and code) or self._rules.is_killed_by_executor
            self._say_stopped("" if has_no_advice else "--leftovers wait lets them finish")
            if guards_result and not self.stopped_writers:
                self._wait_for_late_writers()
            self.wait()
        elif choice == WAIT:
            # A daemon never exits, and its user may not know that the command has started one.
            is_unasked = not self._rules.leftovers
            self.were_awaited = self.wait(advice=DAEMON_ADVICE if is_unasked else "")

    def _writers(self) -> list[Process]:
        """The processes that have the result, or a file in it, open for writing."""
        inside = os.path.join(os.path.realpath(self._result), "")
        return [
            each
            for each in self._supervisor.find()
            if any(f"{path}/".startswith(inside) for path in paths_open_for_writing(each.pid))
            and not does_no_work(each)
        ]

    def _wait_for_late_writers(self) -> None:
        """Waits through the grace period. A process may write the result at SIGTERM, and SIGKILL would cut it short."""
        writers: list[Process] = []
        for _ in self._supervisor.remaining():
            if self._supervisor.killed_at != NEVER:
                break
            writers = self._writers()
        if self._supervisor.killed_at != NEVER:
            self.stopped_writers = writers

    def after_signal(self, sent: Sent) -> None:
        """The command was forwarded a stop signal. Waits for the leftovers, without a limit unless --grace is given."""
        if self._rules.is_grace_given:
            self._supervisor.kill_after(self._rules.grace_seconds)
        self.wait(sent)

    def wait(self, sent: Sent | None = None, advice: str = "") -> bool:
        """Waits until all leftovers have exited, and returns whether there were any.

        A second stop signal limits this to a grace period. `advice` ends the message that names the leftovers.

        `sent` is the signal with which the command's process group was told to stop. After a loss or the notice of a
        time limit, waiting is enough, because the thread that has noticed it stops the leftovers in time.
        """
        supervisor, seen, report_at = self._supervisor, len(self._forwarded), time.monotonic() + SILENT_SECONDS
        known: list[int] = []
        for pids in supervisor.remaining():
            is_killed = supervisor.killed_at != NEVER
            # Another stop signal has arrived. It stops the wait if the leftovers are already being killed. Otherwise it
            # can start the grace period.
            if len(self._forwarded) > seen:
                if is_killed or self._lost.is_set():
                    supervisor.send(signal.SIGKILL)
                    return True  # do not wait any longer: they may hang in the kernel, or belong to another user
                seen, known, sent, self._signalled = len(self._forwarded), [], self._forwarded[-1], set()
                if (seen > 1 and not self._rules.is_killed_by_executor) or self._rules.is_grace_given:
                    supervisor.kill_after(self._rules.grace_seconds)
            if sent and pids != known:
                self._signal_orphans(sent)
            known = pids
            self._say_stopped()
            if not is_killed and time.monotonic() >= report_at:
                report_at = time.monotonic() + REPORT_SECONDS
                names = named(supervisor.find()) or listed(pids)
                write_message(self._rules.verb, f"waiting for processes that the command has started: {names}{advice}")
        self._say_stopped()
        return bool(known)

    def _say_stopped(self, advice: str = "") -> None:
        if not self._lost.is_set():  # a loss stops all processes, and has its own message
            for message in self._report.take_messages(advice):
                write_message(self._rules.verb, message)

    def _signal_orphans(self, sent: Sent) -> None:
        """Sends SIGTERM to the processes that missed the signal `sent` and have no parent left to pass it on.

        Processes that did get the signal are left alone, because a second one could interrupt their handling of the
        first. So are processes that started after the signal, because they may be writing the checkpoint.
        """
        found = self._supervisor.find()
        pids = {each.pid for each in found}
        unsignalled = [each for each in found if sent.is_after_start_of(each) and each.pid not in self._signalled]
        orphans = [each for each in unsignalled if each.parent not in pids and self._was_missed(each, sent.number)]
        groups = {each.group for each in orphans} - {self._supervisor.group}
        chosen = [each for each in unsignalled if each in orphans or each.group in groups]
        self._signalled.update(each.pid for each in chosen)
        self._supervisor.terminate_each([each for each in chosen if not runs_under_timeout(each.pid)])

    def _was_missed(self, process: Process, number: int) -> bool:
        if is_task_of_srun(process):
            return False
        # A process that a script starts with & ignores SIGINT, and one that it starts with nohup ignores SIGHUP.
        return process.ignores(number) or process.group != self._supervisor.group


def is_task_of_srun(process: Process) -> bool:
    """Whether Slurm has started the process for the command. It looks like an orphan, but srun passes signals on."""
    try:
        parent = read_process(process.parent)
        # An older slurmstepd runs this process itself, and may have adopted a real orphan.
        return parent.name == "slurmstepd" and parent.started_ticks > read_process(os.getpid()).started_ticks
    except (OSError, IndexError):  # the parent has exited
        return False
