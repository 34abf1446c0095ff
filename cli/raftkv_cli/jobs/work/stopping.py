"""Chooses which processes of a job get SIGTERM, and when.

A program that handles SIGTERM gets it before its descendants. It may need them while it saves, as a training script
needs the workers of its DataLoader: those get the signal last. Or it is a launcher, whose child saves. A launcher may
pass the signal on, as torchrun does, or only wait, and a second SIGTERM could interrupt the child's checkpoint. So the
child is suspended for a moment, in which the launcher's signal and the supervisor's merge into one pending signal.
Where it is not known whether a child or its parent needs the time, the child gets the signal after half of the grace
period, which then starts again. A shell is no such program: its children get the signal when it does.

These default rules are frozen, because each change breaks some job. Other jobs choose with their option `sigterm`.
"""

import os
import signal
import time
from enum import Enum, auto
from typing import Final, Mapping, NamedTuple, Sequence

from raftkv.common.processes import Process, is_shell, read_file, read_processes
from raftkv_cli.jobs.work.pipes import readers_of
from raftkv_cli.supervision.supervisor import (
    NEVER,
    POLL_SECONDS,
    SUSPEND_SECONDS,
    Supervisor,
    lease_clock,
    marks_of,
    reaction_seconds,
    runs_under_timeout,
    send_each,
)

WORKER_COMMANDS: Final = (b"\0from multiprocessing.", b"; from multiprocessing.forkserver ", b"/torch_shm_manager\0")
"""Parts of the command lines of the processes that multiprocessing and torch start for a DataLoader."""
LAUNCHER_WAITS: Final = (b"do_wait", b"pipe_read")
"""Parts of the names of the kernel functions in which a launcher waits for its child, or for the child's output.

poll(2) is not among them, because every event loop and every request with a timeout waits in it.
"""


class Timing(Enum):
    """When a process gets SIGTERM at the latest. It also gets it if its parent exits, or gets it without a handler."""

    SOON = auto()
    """When its handler has had time to pass the signal on. The process is suspended until then."""
    PASSED_ON = auto()
    """When its handler passes the signal on. The process is suspended for as long as with SOON, and then is HALFWAY."""
    HALFWAY = auto()
    """After half of the grace period, because it is not known whether the process or its handler needs the time."""
    LAST = auto()
    """Shortly before SIGKILL."""


SUSPENDED: Final = (Timing.SOON, Timing.PASSED_ON)


class Waiting(NamedTuple):
    """A process that has not got SIGTERM yet, as it was when the job was told to stop."""

    process: Process
    handler: int
    """The pid of the nearest ancestor that handles SIGTERM and is no shell, or 0."""
    timing: Timing


class JobSupervisor(Supervisor):
    """The supervisor of a job with the default rules. SIGKILL goes to all processes, as for any other command."""

    def __init__(self, group: int, *, is_adopting: bool) -> None:
        super().__init__(group, is_adopting=is_adopting)
        self._waiting: dict[int, Waiting] = {}
        """By pid, parents before their children."""
        self._terminated_at: dict[int, float] = {}
        """When each process got SIGTERM, by pid. The delays of a handler's descendants count from this time."""
        self._readers: dict[Process, float] = {}
        """The processes that are spared because they read the output of others, and when they last had a writer."""
        self._shortest_grace_seconds = NEVER
        """The shortest grace period that `stop` was given."""
        self._first_grace_seconds = NEVER
        """The length that the grace period had before it was restarted, or NEVER if it was not restarted."""

    def stop(self, grace_seconds: float) -> None:
        self._shortest_grace_seconds = min(self._shortest_grace_seconds, grace_seconds)
        super().stop(grace_seconds)

    def grace_seconds(self, latest: float = NEVER) -> float:
        """A restart does not count, so that it does not delay the SIGTERM of other children."""
        return min(self._first_grace_seconds, super().grace_seconds(latest))

    def terminate(self) -> None:
        if not (found := self.find()):  # there is no /proc
            super().terminate()
            return
        spared = {each.identity for each in self._readers}
        found = [each for each in found if each.identity not in spared]
        self._waiting = plan(found)
        # Nothing may stay suspended for a handler that gets the signal late, or from its parent.
        for handler in {each.handler for each in self._waiting.values()} - {0}:
            if self._waiting[handler].timing is not Timing.SOON:
                self._terminated_at[handler] = lease_clock()
        send_each([each.pid for each in found], signal.SIGCONT)
        suspend([pid for pid, each in self._waiting.items() if each.timing in SUSPENDED])
        self._release(self._spare_readers([each.process for each in self._waiting.values() if not each.handler], found))

    def kill_if_due(self, latest: float = NEVER) -> None:
        """Also sends SIGTERM to the processes that are due. That can postpone SIGKILL, but never beyond `latest`."""
        grace, now = self.grace_seconds(latest), lease_clock()
        halfway, soon = grace / 2, reaction_seconds(grace)
        delays = {Timing.SOON: soon, Timing.PASSED_ON: halfway, Timing.HALFWAY: halfway, Timing.LAST: NEVER}
        due: dict[int, Process] = {}
        is_halfway = False
        for each in self._still_waiting():
            before, handler, timing = self._waiting[each.pid]
            has_parent_got_it = each.parent in due or each.parent in self._terminated_at
            signalled_at = self._terminated_at.get(handler, NEVER)
            # A nested `raftkv lock` signals the orphans of its command itself, for as long as it runs.
            is_orphan = each.parent != before.parent and not is_held_below(each.pid, handler)
            if (
                is_orphan
                or (has_parent_got_it and each.parent != handler)
                or now >= signalled_at + delays[timing]
                or (timing in SUSPENDED and has_pending_sigterm(each.pid))
            ):
                due[each.pid] = each
                is_halfway |= timing in (Timing.PASSED_ON, Timing.HALFWAY) and now >= signalled_at + halfway
            elif timing is Timing.PASSED_ON and now >= signalled_at + soon:
                self._waiting[each.pid] = Waiting(before, handler, Timing.HALFWAY)
                send_each([each.pid], signal.SIGCONT)
        self._release([*due.values()])
        if is_halfway and any(each.handles_sigterm for each in due.values()):
            self._restart_grace()
        self._release_readers(soon)
        super().kill_if_due(latest)

    def warn_of_kill(self) -> None:
        self._release(self._still_waiting())
        super().warn_of_kill()

    def _restart_grace(self) -> None:
        """Postpones SIGKILL until a whole grace period from now, once.

        That holds for all processes, because a child that saves may need its workers, and its launcher to read a pipe.
        """
        now, kill_at = lease_clock(), min(self._kill_times)
        if self._first_grace_seconds == NEVER and now < kill_at:
            self._first_grace_seconds = self.grace_seconds()
            self._kill_times = [max(kill_at, now + self._shortest_grace_seconds)]

    def _spare_readers(self, chosen: Sequence[Process], found: Sequence[Process]) -> list[Process]:
        """Returns `chosen` without the processes whose exit would break the output of one that outlives the signal."""
        exiting = [each for each in chosen if not each.handles_sigterm]
        surviving = set(found).difference(exiting)
        readers = readers_of(surviving, exiting)
        for each in readers:
            self._waiting.pop(each.pid, None)
            self._readers[each] = lease_clock()
        ancestors: set[int] = set()
        for each in reversed(found):
            if each in surviving or each.pid in ancestors:
                ancestors.add(each.parent)
        # A wrapper must not see its child exit and go on with its next step. Suspended, it still keeps the pipe open.
        # `plan` explains the condition on the group.
        suspend([each.pid for each in readers if each.pid in ancestors and each.group == each.session])
        return [each for each in chosen if each not in readers]

    def _release_readers(self, flush_seconds: float) -> None:
        """Sends SIGTERM to the spared readers that have had no writer for `flush_seconds`."""
        if not self._readers:
            return
        now, others = lease_clock(), {each.identity: each for each in self.find()}
        running = [each for each in self._readers if others.pop(each.identity, None)]
        self._readers |= dict.fromkeys(readers_of(others.values(), running), now)
        due = [each for each in running if now > self._readers[each] + flush_seconds]
        self._readers = {each: self._readers[each] for each in running if each not in due}
        self.terminate_each(due)

    def _still_waiting(self) -> list[Process]:
        found = read_processes(self._waiting)
        return [each for each in found if each.identity == self._waiting[each.pid].process.identity]

    def _release(self, processes: Sequence[Process]) -> None:
        # timeout(1) passes the signal on to the group that it has made, so its orphans must not get another one.
        leaders = {each.pid for each in processes if each.pid != each.session}
        members = [each for each, _, _ in self._waiting.values() if each.group in leaders]
        reached = [each for each in members if runs_under_timeout(each.pid)]
        self._note_terminated(reached)
        self.terminate_each(processes)
        for pid in {each.pid for each in (*processes, *reached)}:
            del self._waiting[pid]
            self._terminated_at[pid] = lease_clock()


class CommandSupervisor(JobSupervisor):
    """Sends SIGTERM only to the command. What that leaves behind when it exits is stopped by the default rules."""

    def __init__(self, group: int, *, is_adopting: bool) -> None:
        super().__init__(group, is_adopting=is_adopting)
        self._pid = group
        self._command: list[int] = []
        """The pids of the command's processes that have got SIGTERM and still run."""

    def terminate(self) -> None:
        if found := self.find():
            send_each([each.pid for each in found], signal.SIGCONT)
            chosen = self._spare_readers(command_in(found, self._pid), found)
            self._command = [each.pid for each in chosen]
            self.terminate_each(chosen)
        else:  # there is no /proc
            self._command = [self._pid]
            send_each(self._command, signal.SIGTERM)
            self.send_to_group(signal.SIGCONT)
        if not self._command:
            super().terminate()

    def kill_if_due(self, latest: float = NEVER) -> None:
        if self._command:
            self._command = [pid for pid in self._command if is_running(pid)]
            if not self._command:
                super().terminate()
        super().kill_if_due(latest)

    def warn_of_kill(self) -> None:
        if not self._command:
            super().warn_of_kill()


def supervisor_for(sigterm: str, pid: int, *, is_adopting: bool) -> Supervisor:
    """Returns the supervisor for a job with this option `sigterm`, whose command has this pid."""
    kinds: dict[str, type[Supervisor]] = {"command": CommandSupervisor, "all": Supervisor}
    return kinds.get(sigterm, JobSupervisor)(pid, is_adopting=is_adopting)


def command_in(processes: Sequence[Process], pid: int) -> list[Process]:
    """Returns the process `pid`. A shell without a trap passes no signal on, so its programs are returned with it."""
    found: list[Process] = []
    shells: set[int] = set()
    for each in processes:
        if each.pid == pid or each.parent in shells:
            found.append(each)
            if is_shell(each.pid) and not each.handles_sigterm:
                shells.add(each.pid)
    return found


def is_running(pid: int) -> bool:
    try:
        os.getpgid(pid)
    except ProcessLookupError:
        return False
    return all(each.state not in b"ZX" for each in read_processes([pid]))


def plan(processes: Sequence[Process]) -> dict[int, Waiting]:
    """Decides when each process gets SIGTERM, before any has reacted. Parents must come before their children."""
    awaited = {awaited_child(each.pid) for each in processes}
    handlers = {each.pid for each in processes if each.handles_sigterm and not is_shell(each.pid)}
    handler_of: dict[int, int] = {}
    for each in processes:
        handler_of[each.pid] = each.parent if each.parent in handlers else handler_of.get(each.parent, 0)
    workers = find_workers(processes, handler_of, awaited)

    planned: dict[int, Waiting] = {}
    for each in processes:
        handler = handler_of[each.pid]
        if not handler:
            timing = Timing.LAST  # it needs no deadline, because `terminate` signals it at once
        elif each.pid in workers:
            timing = Timing.LAST  # its handler may need it while it saves
        elif runs_under_timeout(each.pid) or is_held_below(each.pid, handler):
            # timeout(1) and a nested `raftkv lock` pass the signal on to the whole process group of their command.
            timing = Timing.LAST
        elif not each.handles_sigterm:
            timing = Timing.HALFWAY if each.pid in awaited else Timing.LAST
        elif each.group != each.session:
            # The kernel sends SIGHUP to a group with a suspended process when the group becomes orphaned. That cannot
            # happen to the first group of a session.
            timing = Timing.HALFWAY
        else:
            # A handler that does not wait may be a script that needs this helper while it saves.
            is_waiting = any(part in read_file(handler, "wchan") for part in LAUNCHER_WAITS)
            # `communicate()` waits for the child's output in poll(2). That output may pass through `tee`.
            is_waiting |= is_polling(handler) and any(reader.pid == handler for reader in readers_of([each], processes))
            timing = Timing.SOON if is_waiting or is_spawned_rank(each, handler) else Timing.PASSED_ON
        planned[each.pid] = Waiting(each, handler, timing)
    return planned


def find_workers(processes: Sequence[Process], handler_of: Mapping[int, int], awaited: set[int]) -> set[int]:
    """Returns the pids of the processes that serve a handler, as those of a DataLoader do, and of their descendants.

    `handler_of` has the `Waiting.handler` of each pid. `awaited` has the pids for which a parent is in waitpid(2).
    """
    commands = {each.pid: read_file(each.pid, "cmdline") for each in processes}
    spawned = {pid for pid, command in commands.items() if any(part in command for part in WORKER_COMMANDS)}
    forks = {each.pid for each in processes if commands[each.pid] == commands.get(each.parent)}
    copies = spawned | {pid for pid in forks if not is_shell(pid)}
    # A parent that does nothing but wait for such a process is a launcher: its work is done in its children.
    launchers = {each.parent for each in processes if each.pid in copies & awaited}
    workers: set[int] = set()
    for each in processes:
        handler = handler_of[each.pid]
        looks_like_worker = each.parent in workers or (each.pid in copies and each.parent not in launchers)
        if handler and looks_like_worker and not is_spawned_rank(each, handler):
            workers.add(each.pid)
    return workers


def suspend(pids: Sequence[int]) -> None:
    """Suspends processes, and waits for that, because a SIGTERM would overtake a SIGSTOP that is still pending."""
    send_each(pids, signal.SIGSTOP)
    ends_at = time.monotonic() + SUSPEND_SECONDS
    while any(each.state not in b"TtZX" for each in read_processes(pids)) and time.monotonic() < ends_at:
        time.sleep(POLL_SECONDS)


def has_pending_sigterm(pid: int) -> bool:
    pending = read_file(pid, "status").partition(b"\nShdPnd:")[2].split()
    return bool(pending and int(pending[0], 16) >> (signal.SIGTERM - 1) & 1)


def awaited_child(pid: int) -> int:
    """Returns the pid for which the process is blocked in waitpid(2), or 0. The kernel may refuse to tell."""
    call = read_file(pid, "syscall").split()  # its number, and then its arguments
    return int(call[1], 16) if len(call) > 1 and read_file(pid, "wchan") == b"do_wait" else 0


def is_spawned_rank(process: Process, handler: int) -> bool:
    """Whether multiprocessing has started the process, it has a handler of its own, and its launcher waits in poll(2).

    That is how torch.multiprocessing.spawn waits, and `join` with a fork server. A script also waits like that for its
    DataLoader, whose workers handle SIGTERM only to exit. But torch gives those a handler for SIGBUS too.
    """
    is_spawned = any(part in read_file(process.pid, "cmdline") for part in WORKER_COMMANDS)
    is_loader = process.caught_signals >> (signal.SIGBUS - 1) & 1
    return is_spawned and process.handles_sigterm and is_polling(handler) and not is_loader


def is_polling(pid: int) -> bool:
    return read_file(pid, "wchan").startswith((b"poll_schedule", b"do_poll", b"do_sys_poll"))


def is_held_below(pid: int, ancestor: int) -> bool:
    """Whether the process belongs to the COMMAND of a verb such as `raftkv lock`, and the ancestor does not."""
    return len(marks_of(pid)) > len(marks_of(ancestor)) > 0
