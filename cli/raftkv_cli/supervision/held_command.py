"""Runs a command while a lock, a leadership or the like is held, with the job control that a shell user expects.

The command gets its own process group. This process forwards signals to it, hands it the terminal, and returns its exit
code. In a pipeline, the terminal goes to the side that has last used it.

Ctrl-Z stops this process too, so the lease is no longer renewed and expires after its TTL; `fg` resumes the command
only if the lock is still held. If the lock is lost or this process is killed, the command and all its descendants are
terminated (supervisor.py, watchdog.py). leftovers.py handles processes that outlive the command.

`raftkv lock` starts faster without dataclasses, shutil and tempfile, so none of them is imported at the top.
"""

import errno
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from types import FrameType
from typing import Callable, Iterator, Mapping, NamedTuple, Sequence

from raftkv.common.processes import Process, all_pids, read_processes
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.output import is_interactive, write_message
from raftkv_cli.signals import handled
from raftkv_cli.spec import Failed
from raftkv_cli.stop_signals import STOPPING, WARNING, should_count
from raftkv_cli.supervision.adoption import adopt_orphans
from raftkv_cli.supervision.background import BackgroundWatch
from raftkv_cli.supervision.exit_cause import (
    OVERDUE,
    SIGNAL_SPREAD_SECONDS,
    Cause,
    Facts,
    KilledByWarning,
    Notes,
    Outcome,
    Work,
    cause_of,
    outcome_of,
    patience_seconds,
)
from raftkv_cli.supervision.leftovers import END, KEEP, WAIT, Leftovers, Rules, Sent
from raftkv_cli.supervision.listener import ChildrenListener, Listener
from raftkv_cli.supervision.stop_report import named
from raftkv_cli.supervision.supervisor import (
    MARK_VARIABLE,
    NEVER,
    POLL_SECONDS,
    Supervisor,
    lease_clock,
    reaction_seconds,
    send_each,
    with_mark,
)
from raftkv_cli.supervision.terminal import Terminal, is_piped
from raftkv_cli.supervision.time_limit import TimeLimit
from raftkv_cli.supervision.watched import WatchedSupervisor

FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP")
WANTING_THE_TERMINAL = ("SIGTTIN", "SIGTTOU")
NOT_FOUND, NOT_EXECUTABLE = 127, 126
CHECK_SECONDS = 0.05
FORWARD_DELAY_SECONDS = 0.1
REAP_SECONDS = 0.5
LAST_THREAD_SECONDS = 5.0
"""How long an orphan's other threads may take to exit after its first one. The last frees its memory and devices."""
LISTENER_LAG_SECONDS = 0.1
"""How much sooner than this process the command may notice a signal that it and the listener have got."""


class Exit(NamedTuple):
    """How the command's own process has exited, and what the terminal had to do with it."""

    code: int
    """The exit code, or the negated number of the signal that killed the process."""
    missed_signal: int
    """The stop signal that the command's group got, and that this process may not have seen, or 0."""
    signal_to_pass_on: int
    """The signal that this process's group would have got if it had kept the terminal, or 0."""


def run_while_held(
    command: Sequence[str],
    environment: Mapping[str, str],
    lost: threading.Event,
    rules: Rules,
    time_limit: TimeLimit | None = None,
    valid_for: Callable[[], float] = lambda: NEVER,
    received: list[int] | None = None,
    *,
    work: Work | None = None,
    on_stop: Callable[[], None] = lambda: None,
) -> Outcome:
    """Runs the command, and waits for it and for its descendants, except those that `rules` allow to keep running.

    When `lost` is set, the command and its descendants get SIGTERM, and SIGKILL after the grace period; the exit code
    is then FAILED. With a `time_limit`, the command gets SIGTERM at the notice, and SIGKILL if it does not exit in
    time.

    `valid_for` returns the seconds for which the lease is certainly valid; a suspended command is not resumed at 0. The
    numbers of the stop signals that this process gets are appended to `received`. With `work`, Ctrl-C and the SIGHUP
    of a closed terminal count as stop signals even if only the command gets them, and catches them. `on_stop` is called
    before the first stop signal is forwarded.
    """
    received = [] if received is None else received
    if not hasattr(os, "killpg"):
        from raftkv_cli.supervision.held_command_windows import wait_while_held

        child = start(command, environment)
        code = child if isinstance(child, int) else wait_while_held(child, lost, time_limit, received)
        return Outcome(code, received[0] if received else 0)
    mark, terminal = os.urandom(8).hex(), Terminal()
    target = Target(received, terminal, on_stop, work is not None and work.is_batch_script)
    supervisor = WatchedSupervisor(mark, rules, valid_for)
    # Install the handlers before starting the command. Otherwise a Ctrl-C in between could kill only this process, and
    # the command would keep running.
    with (
        handled(FORWARDED, target.forward),
        handled(WANTING_THE_TERMINAL, target.on_terminal_wanted),
        handled(["SIGCONT"] if work else [], target.on_continued),
        supervisor.watching(),
    ):
        if rules.grace_before_expiry_seconds is not None and not supervisor.enforce_deadlines(received):
            if received:
                return Outcome(exit_codes.SIGNALLED + received[-1], received[-1])
            say_overdue(rules, "was not started")
            return OVERDUE
        child = start(command, {**environment, MARK_VARIABLE: with_mark(mark)})
        if isinstance(child, int):
            return Outcome(child)
        return HeldCommand(child, supervisor, terminal, target, rules, work, time_limit, lost).run(valid_for)


class HeldCommand:
    """A command that has been started. This gathers the facts for exit_cause.py, and acts on its decisions."""

    def __init__(
        self,
        child: "subprocess.Popen[bytes]",
        supervisor: WatchedSupervisor,
        terminal: Terminal,
        target: "Target",
        rules: Rules,
        work: Work | None,
        time_limit: TimeLimit | None,
        lost: threading.Event,
    ) -> None:
        self.child = child
        self.supervisor = supervisor
        self.terminal = terminal
        self.target = target
        self.rules = rules
        self.work = work
        self.time_limit = time_limit
        self.lost = lost
        self.started_at = time.monotonic()
        self.exited_at = NEVER
        self.notes = (work and work.notes) or Notes()
        # A user who has asked to keep the leftovers, or to wait for them, loses no work.
        is_watched = work is not None and work.watches_background and rules.leftovers not in (KEEP, WAIT)
        self.background = BackgroundWatch(child.pid) if is_watched else None

    def run(self, valid_for: Callable[[], float]) -> Outcome:
        """Waits for the command's exit, then until its cause is known, and then for the leftovers."""
        with self._supervised():
            code, missed, to_pass_on = wait_and_take_terminal(
                self.child, self.supervisor, self.terminal, valid_for, self.lost, self.target.received
            )
            self.exited_at = time.monotonic()
            if self.background:
                self.background.stop_sampling()
            self.target.count_missed(missed)
            was_killed_by_warning = -code in WARNING
            if was_killed_by_warning and self.target.has_warned_only_script:  # bash catches it for a trap on EXIT, too.
                self.supervisor.send_to_group(-code)
            if self.background and code == exit_codes.OK:
                self._find_cut_off_work(self.background)
            self._wait_for_cause(code)
            # The listener would count as a leftover. Its exit can also reveal a signal, so the cause is decided again.
            self.target.listener.stop()
            cause = self._wait_for_cause(code)
            leftovers = self._wait_for_leftovers(cause, code)
            if leftovers.stopped_writers:
                say_incomplete(self.rules, leftovers.stopped_writers)
                code = exit_codes.FAILED
        facts = self._facts(code)
        if to_pass_on:
            # Pass the terminal's signal on, or a script that waits for this process would continue.
            os.killpg(os.getpgrp(), to_pass_on)
        if facts.is_overdue:
            say_overdue(self.rules, "was stopped")
        self.notes.warning = facts.warning_signal
        self.notes.cut_off = self.background.cut_off(self.notes.orphan_codes) if self.background else ""
        outcome = outcome_of(cause, facts, has_awaited_leftovers=leftovers.were_awaited)
        return KilledByWarning(*outcome) if was_killed_by_warning else outcome

    @contextmanager
    def _supervised(self) -> Iterator[None]:
        group, supervisor, ended = self.child.pid, self.supervisor, threading.Event()
        supervisor.set_group(group)
        self.target.set(supervisor)
        if self.work:
            self.terminal.listen_in(group)
            self.target.listener.start(group)
            self.target.children_listener.start()
        if os.isatty(0) and not is_piped():
            self.terminal.give(group)
        tasks = [partial(terminate_when_lost, self.rules, supervisor, ended, self.lost)]
        if self.time_limit is not None:
            tasks.append(partial(enforce_time_limit, self.time_limit, supervisor, ended, self.lost))
        reaper = None
        # Slurm without cgroups kills only the descendants of a batch script. A program whose shell has died of SIGTERM
        # must remain one, or it would run on beside the next attempt.
        if os.getpid() == 1 or (self.work and self.work.notes and adopt_orphans()):
            spared = {group, self.terminal.listener.pid, self.target.listener.pid, self.target.children_listener.pid}
            on_exit = self.notes.orphan_codes.append
            reaper = threading.Thread(target=reap_orphans, args=(spared, ended, on_exit), daemon=True)
            reaper.start()
        for task in tasks:
            threading.Thread(target=task, daemon=True).start()
        try:
            yield
        finally:
            ended.set()
            self.target.clear()
            self.target.children_listener.stop()
            if reaper is not None:
                reaper.join()

    def _find_cut_off_work(self, background: BackgroundWatch) -> None:
        listeners = (self.terminal.listener.pid, self.target.listener.pid)
        while not background.is_decided([each for each in self.supervisor.find() if each.pid not in listeners]):
            if self.lost.wait(CHECK_SECONDS) or self.target.received:
                break
        if background.cut_off():
            self.rules = self.rules._replace(leftovers=END)

    def _wait_for_cause(self, code: int) -> Cause:
        while (cause := cause_of(facts := self._facts(code))) is Cause.UNDECIDED:
            time.sleep(min(CHECK_SECONDS, patience_seconds(facts) - facts.seconds_since_exit))
        return cause

    def _wait_for_leftovers(self, cause: Cause, code: int) -> Leftovers:
        result = self.work.result if self.work else ""
        leftovers = Leftovers(self.supervisor, self.rules, self.target.forwarded, self.lost, result)
        match cause:
            case Cause.LOST:
                leftovers.wait()
            case Cause.TIME_LIMIT:
                assert self.time_limit is not None
                leftovers.wait(self.time_limit.announced)
            case Cause.STOPPED:
                leftovers.after_signal(self.target.forwarded[-1])
            case Cause.WARNED:
                assert self.target.warning is not None
                leftovers.after_signal(self.target.warning)
            case Cause.OWN_EXIT:
                leftovers.after_own_exit(code)
        return leftovers

    def _facts(self, code: int) -> Facts:
        target, limit = self.target, self.time_limit
        code = code if code >= 0 else exit_codes.SIGNALLED - code
        last_sign_at = max(target.listener.signalled_at, target.continued_at)
        return Facts(
            code,
            self.work,
            run_seconds=self.exited_at - self.started_at,
            seconds_since_exit=time.monotonic() - self.exited_at,
            stop_signal=target.received[-1] if target.received else 0,
            warning_signal=target.warning.number if target.warning else 0,
            is_stop_likely=last_sign_at > self.exited_at - SIGNAL_SPREAD_SECONDS,
            has_leftovers=not self.work and code > exit_codes.SIGNALLED and bool(self.supervisor.running()),
            is_lost=self.lost.is_set(),
            is_overdue=self.supervisor.is_overdue(),
            is_limit_announced=limit is not None and limit.announced is not None,
            is_limit_exceeded=limit is not None and limit.was_exceeded,
        )


def say_overdue(rules: Rules, what: str) -> None:
    write_message(
        rules.verb,
        f"lock_lost: COMMAND {what}, because its lease of {rules.ttl_seconds:g} s was not renewed in time; "
        "use a longer --ttl to survive such outages",
    )


def say_incomplete(rules: Rules, writers: Sequence[Process]) -> None:
    names = named(writers)
    write_message(
        rules.verb,
        f"the result may be incomplete, because --leftovers end has stopped processes that were writing it: {names}. "
        "Let COMMAND wait for them, or leave the option out",
    )


def reap_orphans(spared: set[int], ended: threading.Event, on_exit: Callable[[int], None]) -> None:
    """Reaps the zombies that this process has adopted, in a thread. The status of `spared` is needed."""
    while not ended.wait(REAP_SECONDS):
        _reap_once(spared, on_exit)
    # A process with threads, such as srun, is a zombie as soon as its first thread has exited, which ends the wait for
    # leftovers. But its exit code, which can say that the work has saved, is known only after its last thread.
    gives_up_at = time.monotonic() + LAST_THREAD_SECONDS
    while True:
        _reap_once(spared, on_exit)
        others = read_processes(set(all_pids()) - spared)
        if not any(each.parent == os.getpid() and each.state == b"Z" for each in others):
            return
        if time.monotonic() >= gives_up_at:
            return
        time.sleep(POLL_SECONDS)


def _reap_once(spared: set[int], on_exit: Callable[[int], None]) -> None:
    with suppress(ChildProcessError):
        if sys.platform == "linux" and not os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return  # no child has exited, and a machine can have thousands of processes
    for pid in set(all_pids()) - spared:
        with suppress(ChildProcessError):
            reaped, status = os.waitpid(pid, os.WNOHANG)
            if reaped:
                code = os.waitstatus_to_exitcode(status)
                on_exit(code if code >= 0 else exit_codes.SIGNALLED - code)


def terminate_when_lost(rules: Rules, supervisor: Supervisor, ended: threading.Event, lost: threading.Event) -> None:
    """Waits for `lost`, in a thread, and then terminates the command and its descendants."""
    lost.wait()
    if not ended.is_set():
        supervisor.end(rules.grace_seconds)


def enforce_time_limit(limit: TimeLimit, supervisor: Supervisor, ended: threading.Event, lost: threading.Event) -> None:
    """Enforces a time limit, in a thread: SIGTERM at the notice, then SIGKILL for all that have not exited in time."""
    limit.notice.wait(None if limit.notice_at is None else limit.notice_at - lease_clock())
    if not ended.is_set() and not lost.is_set():
        limit.announced = Sent.now(signal.SIGTERM)
        supervisor.send_to_group(signal.SIGTERM)
        seconds = limit.seconds_left()
        last_seconds = reaction_seconds(seconds)
        if ended.wait(seconds - last_seconds):
            return
        kill_at = lease_clock() + last_seconds
        supervisor.warn_of_kill()
        if not ended.wait(kill_at - lease_clock()):
            limit.was_exceeded = True
            supervisor.send(signal.SIGKILL)  # at once: `end` first scans all processes, which is slow on a busy machine
            supervisor.end(0.0)


def wait_and_take_terminal(
    child: "subprocess.Popen[bytes]",
    supervisor: Supervisor,
    terminal: Terminal,
    valid_for: Callable[[], float],
    lost: threading.Event,
    received: Sequence[int],
) -> Exit:
    """Waits until the command exits, takes the terminal back, and finds out which signal the terminal has sent.

    While the command had the terminal, its signals went only to that process group and not to this process. So they are
    inferred from the command's exit code, or from the listener process.
    """
    try:
        code = wait(child, supervisor, terminal, lambda: lost.is_set() or valid_for() > 0, lost)
    finally:
        # The terminal reports a hang-up only until it is taken back.
        has_hung_up, has_just_hung_up = terminal.has_hung_up(), terminal.has_just_hung_up()
        had_terminal = terminal.take_back(child.pid)
        terminal.listener.stop()
    listener_signal = terminal.listener.number
    got_sigint = code in (-signal.SIGINT, exit_codes.INTERRUPTED)
    got_sighup = code in (-signal.SIGHUP, exit_codes.SIGNALLED + signal.SIGHUP) or listener_signal == signal.SIGHUP
    to_pass_on = 0
    if had_terminal and got_sigint and signal.SIGINT not in received:
        to_pass_on = signal.SIGINT
    elif has_just_hung_up or (has_hung_up and got_sighup):
        to_pass_on = signal.SIGHUP
    return Exit(code, listener_signal or to_pass_on, to_pass_on)


def wait(
    child: "subprocess.Popen[bytes]",
    supervisor: Supervisor,
    terminal: Terminal,
    is_decided: Callable[[], bool],
    lost: threading.Event,
) -> int:
    """Waits until the command exits, and returns its exit code, or the negated number of the signal that killed it.

    When the command is suspended, this process suspends itself too, so that the shell sees a stopped job. After `fg` or
    `bg`, it waits until `is_decided` says that the lease is known to be valid or lost, and resumes the command only if
    it is valid. All its descendants are suspended and resumed with it, also those that Ctrl-Z has not stopped.
    """
    while True:
        _, status = os.waitpid(child.pid, os.WUNTRACED)
        if not os.WIFSTOPPED(status):
            child.returncode = os.waitstatus_to_exitcode(status)
            return child.returncode
        # A command that was suspended only for using the terminal is given the terminal, if possible, and resumed.
        wants_terminal = os.WSTOPSIG(status) in (signal.SIGTTIN, signal.SIGTTOU)
        others: list[int] = []
        if not (wants_terminal and terminal.give(child.pid)):
            terminal.take_back(child.pid)
            others = supervisor.suspend()
            # With the same signal, so that a `raftkv lock` around this one hands the terminal over.
            stop_this_job(os.WSTOPSIG(status) if wants_terminal else signal.SIGTSTP)
            while not is_decided():
                lost.wait(CHECK_SECONDS)
            if wants_terminal or not is_piped():
                terminal.give(child.pid)
        if not lost.is_set():
            supervisor.resume(others)


def stop_this_job(number: int) -> None:
    """Suspends this process and the rest of its shell job until `fg` or `bg`.

    This has no effect without a shell that does job control.
    """
    before = signal.signal(number, signal.SIG_DFL)
    os.killpg(os.getpgrp(), number)
    signal.signal(number, before)


class Target:
    """Forwards this process's signals to the command's process group.

    Signals that arrive before the group exists are sent as soon as it does.
    """

    def __init__(
        self, received: list[int], terminal: Terminal, on_stop: Callable[[], None], is_batch_script: bool = False
    ) -> None:
        self._is_batch_script = is_batch_script
        self.has_warned_only_script = False
        self._on_stop = on_stop
        self._supervisor = Supervisor(0)
        self._terminal = terminal
        self._early: list[int] = []
        self.received = received
        self.forwarded: list[Sent] = []
        """The stop signals that were sent to the group, in order."""
        self.warning: Sent | None = None
        """The latest SIGUSR1 or SIGUSR2 that was sent to the group."""
        self.continued_at = -NEVER
        """When this process last got SIGCONT, as a time of `time.monotonic`."""
        self.listener = Listener("SIGTERM")
        self.children_listener = ChildrenListener()

    def set(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        # `received` includes signals from before `forward` was installed.
        for number in {*self._early, *self.received}:
            self._send(number, number in self.received)

    def clear(self) -> None:
        self._supervisor = Supervisor(0)

    def forward(self, number: int, _frame: FrameType | None) -> None:
        is_counted = number in STOPPING and should_count(number, self.received)
        if is_counted:
            self.received.append(number)
            if len(self.received) == 1:
                self._on_stop()
        if self._supervisor.group:
            self._send(number, is_counted)
        else:
            self._early.append(number)

    def on_terminal_wanted(self, _number: int, _frame: FrameType | None) -> None:
        """Another process of this job, such as a pager, was suspended for using the terminal.

        By default the signal would suspend this process, too, and the command would run on without renewals.
        """
        if self._terminal.take_back(self._supervisor.group):
            os.killpg(os.getpgrp(), signal.SIGCONT)
        else:  # the job is in the background, so all of it waits for `fg`
            self.forward(signal.SIGTSTP, None)

    def on_continued(self, _number: int, _frame: FrameType | None) -> None:
        self.continued_at = time.monotonic()

    def count_missed(self, number: int) -> None:
        """Counts a stop signal that the terminal has sent to the group alone. 0 is none."""
        if number and should_count(number, self.received):
            self.received.append(number)
            self.forwarded.append(Sent.now(number))  # the real time is unknown

    def _send(self, number: int, is_counted: bool) -> None:
        is_first = not self.forwarded
        has_arrived = is_first and number == signal.SIGTERM and self._has_listener_got_sigterm()
        if is_counted:
            self.forwarded.append(Sent.now(number))
        elif number in WARNING:
            self.warning = Sent.now(number)
            scripts = read_processes([self._supervisor.group] if self._is_batch_script else [])
            self.has_warned_only_script = any(script.catches(number) for script in scripts)
            if self.has_warned_only_script:
                send_each([self._supervisor.group], number)
                return
        if has_arrived:  # a second SIGTERM could interrupt the checkpoint, or kill the program that writes it
            self._supervisor.note_group_terminated()
            if self.children_listener.have_only_children_got_sigterm():
                # Processes that the command has started since its signal are spared: they may write the checkpoint.
                seconds_since_signal = time.monotonic() - self.listener.signalled_at + LISTENER_LAG_SECONDS
                self._supervisor.terminate_rest_of_group(age_seconds_min=seconds_since_signal)
        else:
            self._supervisor.send_to_group(number)

    def _has_listener_got_sigterm(self) -> bool:
        """Whether the sender signals the command, too. It gets a moment for that, since it may have begun here."""
        now = time.monotonic()
        while self.listener.pid and time.monotonic() < now + FORWARD_DELAY_SECONDS:
            time.sleep(POLL_SECONDS)
        return self.listener.signalled_at > now - SIGNAL_SPREAD_SECONDS


def start(command: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes] | int":
    """Starts the command. Returns the child, or the exit code that a shell gives if it cannot be run."""

    def run(words: Sequence[str]) -> "subprocess.Popen[bytes]":
        # The command inherits the descriptors that the shell has opened for it, as in `diff <(one) <(two)`. Descriptors
        # that Python opens are not inheritable, so they do not leak.
        return subprocess.Popen(words, env={**os.environ, **environment}, process_group=0, close_fds=False)

    try:
        return run(command)
    except (FileNotFoundError, PermissionError):
        return check_runnable(command) or report(command, "cannot be run", NOT_EXECUTABLE)
    except ValueError as error:
        raise Failed(f"{command[0]!r}: {error}") from None
    except OSError as error:
        if error.errno != errno.ENOEXEC or not os.path.exists("/bin/sh"):
            raise
        import shutil

        # The file is a script without a #! line. Run it with sh, as a shell would.
        return run(["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]])


ENVIRONMENT_BYTES_MAX = 100_000
"""The longest value to pass in an environment variable. Linux refuses to start a command with one above 128 KiB."""


@contextmanager
def data_variables(name: str, data: bytes) -> Iterator[dict[str, str]]:
    """Yields environment variables that pass `data` to a command.

    `name`_FILE is the path of a temporary file with the data. `name` has the data itself, unless the data is too long
    or contains a zero byte.
    """
    import tempfile

    with tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as folder:
        path = os.path.join(folder, "data")
        with open(path, "wb") as file:  # close the file before the command starts, or on Windows it could not open it
            file.write(data)
        is_small = len(data) <= ENVIRONMENT_BYTES_MAX and b"\0" not in data
        yield {f"{name}_FILE": path, **({name: os.fsdecode(data)} if is_small else {})}


def check_runnable(command: Sequence[str]) -> int:
    """Returns OK (0) if the command can be run. Otherwise prints why not, and returns the exit code a shell would give.

    A worker calls this first, so that it does not claim work that it cannot do. Raises OSError if temporary files
    cannot be written.
    """
    import shutil
    import tempfile

    tempfile.gettempdir()
    path = shutil.which(command[0])
    if path is None and os.path.exists(command[0]):
        return report(command, "not executable", NOT_EXECUTABLE)
    if path is None:
        is_line = not set(command[0]).isdisjoint(" |;&<>")
        return report(command, "no such command" + ("; a line for a shell needs sh -c" if is_line else ""), NOT_FOUND)
    interpreter = interpreter_of(path)
    if interpreter and not os.path.exists(interpreter):
        advice = ": the script has the line ends of Windows" if interpreter.endswith("\r") else ""
        return report(command, f"there is no {interpreter!r}, its interpreter{advice}", NOT_FOUND)
    return exit_codes.OK


def report(command: Sequence[str], problem: str, code: int) -> int:
    sys.stderr.write(f"raftkv: {command[0]}: {problem}\n")
    return code


def interpreter_of(path: str) -> str:
    """The program behind #! in the first line of a script, or an empty text."""
    try:
        with open(path, "rb") as file:
            line = file.readline(256)
    except OSError:  # it can be executable without being readable
        return ""
    words = line[2:].replace(b"\t", b" ").strip(b" \n").split(b" ")
    return os.fsdecode(words[0]) if line.startswith(b"#!") else ""


def hold_until_signal(call: Call, document: Mapping[str, object], text: str, lost: threading.Event, what: str) -> None:
    """Prints what is held, then blocks until Ctrl-C, SIGTERM (see `signals_as_exceptions`) or until `lost` is set.

    `document` is printed for JSON output, otherwise `text`. `what` names the held thing in messages, as in "lock
    merge". Once the output has begun, a signal is a normal way to exit.
    """
    # Wait on a private event instead of `lost`: an exception that a signal handler raises inside `wait` can leave the
    # event's internal lock held.
    over = threading.Event()

    def end_when_lost() -> None:
        lost.wait()
        over.set()

    try:
        call.show(document, text)
        if is_interactive():
            write_message("", f"holding {what} until Ctrl-C; to run a command meanwhile, write it after --")
        threading.Thread(target=end_when_lost, daemon=True).start()
        while not over.wait(1.0):
            pass  # poll, because on Windows Ctrl-C does not interrupt the wait
    except KeyboardInterrupt:
        pass
