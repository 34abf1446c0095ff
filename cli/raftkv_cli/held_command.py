"""Runs a command while a lock, a leadership or the like is held, as a job of the shell that started it.

The command gets its own process group. Signals are forwarded to it, it gets the terminal if this process has it, and
its exit code is returned. Ctrl-Z stops this process too: the lease then ends after its time to live, and `fg` continues
the command only if it is still held. If the lock is lost or this process is killed, everything that the command started
ends (process_tree.py). What the command leaves running at its end is waited for (leftovers.py).
"""

import errno
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Callable, Iterator, Mapping, NamedTuple, Sequence

from raftkv_cli import exit_codes, process_tree
from raftkv_cli.call import Call
from raftkv_cli.leftovers import WAIT, Leftovers, Rules, Sent
from raftkv_cli.output import is_interactive, write_message
from raftkv_cli.signals import handled
from raftkv_cli.spec import Failed
from raftkv_cli.stop_signals import STOPPING
from raftkv_cli.time_limit import TimeLimit

FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP")
NOT_FOUND, NOT_EXECUTABLE = 127, 126
CHECK_SECONDS = 0.05


class Outcome(NamedTuple):
    """How a command has ended."""

    code: int
    stopped_by: int = 0
    """The signal that this process got before the command had succeeded, or 0. No exit code can tell that."""


def run_while_held(
    command: Sequence[str],
    environment: Mapping[str, str],
    lost: threading.Event,
    rules: Rules,
    time_limit: TimeLimit | None = None,
    is_valid: Callable[[], bool] = lambda: True,
    received: list[int] | None = None,
    *,
    is_work: bool = False,
) -> Outcome:
    """Runs the command, and returns when it has ended with all that `rules` do not let it leave behind.

    When `lost` is set, everything that the command started gets SIGTERM, and SIGKILL after the grace; the code is
    FAILED. With a `time_limit`, the command gets SIGTERM at the notice, and SIGKILL if it is not over in time.
    `is_valid` says whether the lease surely lasts; a command that was stopped is not continued before that. The numbers
    of the signals that stop this process are added to `received`. With `is_work`, Ctrl-C is one of them also if the
    command has the terminal and catches it.
    """
    received = [] if received is None else received
    if not hasattr(os, "killpg"):
        from raftkv_cli.held_command_windows import wait_while_held

        child = start(command, environment)
        code = child if isinstance(child, int) else wait_while_held(child, lost, time_limit, received)
        return Outcome(code, received[0] if received else 0)
    mark, target = os.urandom(8).hex(), Target(received)
    # The handlers come first: otherwise a Ctrl-C in between could end only this process, and the command would run on.
    with handled(FORWARDED, target.forward), watchdog(mark, rules.orphan_grace_seconds) as tell_group:
        child = start(command, {**environment, process_tree.MARK_VARIABLE: process_tree.with_mark(mark)})
        if isinstance(child, int):
            return Outcome(child)
        group = child.pid
        tell_group(group)
        target.set(group)
        terminal = Terminal()
        if is_work:
            terminal.listen_in(group)
        if os.isatty(0):
            terminal.give(group)
        ended = threading.Event()

        def end_when_lost() -> None:
            lost.wait()
            if not ended.is_set():
                process_tree.terminate(group, mark, rules.grace_seconds)

        threading.Thread(target=end_when_lost, daemon=True).start()
        if time_limit is not None:
            threading.Thread(target=end_in_time, args=(time_limit, group, mark, ended, lost), daemon=True).start()
        try:
            try:
                code = wait(child, terminal, lambda: lost.is_set() or is_valid(), lost)
            finally:
                had_terminal = terminal.take_back(group)
                typed = terminal.stop_listening()
            # Ctrl-C reached only the group of the command.
            is_interrupted = had_terminal and code in (-signal.SIGINT, exit_codes.INTERRUPTED)
            is_interrupted = is_interrupted and signal.SIGINT not in received
            if typed or is_interrupted:
                received.append(typed or signal.SIGINT)
                target.forwarded.append(Sent.now(received[-1]))  # by the terminal, at a time that is not known
            stopped_by = received[-1] if received else 0
            leftovers = Leftovers(group, mark, rules, target.forwarded, lost)
            if lost.is_set():
                leftovers.after_loss()
            elif time_limit is not None and time_limit.announced is not None:
                leftovers.after_notice(time_limit.announced)
            elif stopped_by:
                leftovers.after_signal(target.forwarded[-1])
            else:
                leftovers.after_own_end(code)
        finally:
            ended.set()
            was_lost = lost.is_set()
            target.clear()
        if is_interrupted:
            os.killpg(os.getpgrp(), signal.SIGINT)  # otherwise a script that waits for this process would go on
    # A later signal counts unless the work had succeeded: a service manager may have signalled the command first.
    if received and (code or rules.leftovers == WAIT):
        stopped_by = received[-1]
    if was_lost or (time_limit is not None and time_limit.was_exceeded):
        return Outcome(exit_codes.FAILED, stopped_by)
    return Outcome(code if code >= 0 else exit_codes.SIGNALLED - code, stopped_by)


def end_in_time(limit: TimeLimit, group: int, mark: str, ended: threading.Event, lost: threading.Event) -> None:
    """Waits for the notice, then for the end of the command and of all that it started."""
    limit.notice.wait(limit.run_seconds)
    if not ended.is_set() and not lost.is_set():
        limit.announced = Sent.now(signal.SIGTERM)
        send(group, signal.SIGTERM)
        if not ended.wait(limit.seconds_left()):
            limit.was_exceeded = True
            process_tree.terminate(group, mark, 0.0)


def wait(
    child: "subprocess.Popen[bytes]", terminal: "Terminal", is_decided: Callable[[], bool], lost: threading.Event
) -> int:
    """Waits for the end of the command.

    When it stops, this process stops as well, so that the shell sees a stopped job.
    """
    while True:
        _, status = os.waitpid(child.pid, os.WUNTRACED)
        if not os.WIFSTOPPED(status):
            child.returncode = os.waitstatus_to_exitcode(status)
            return child.returncode
        wants_terminal = os.WSTOPSIG(status) in (signal.SIGTTIN, signal.SIGTTOU)
        if not (wants_terminal and terminal.give(child.pid)):
            terminal.take_back(child.pid)
            stop_this_job()
            while not is_decided():
                lost.wait(CHECK_SECONDS)
            terminal.give(child.pid)
        if not lost.is_set():
            send(child.pid, signal.SIGCONT)


def stop_this_job() -> None:
    """Stops this process and the others of its job, until `fg` or `bg`.

    Without a shell with job control, nothing stops.
    """
    before = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    os.killpg(os.getpgrp(), signal.SIGTSTP)
    signal.signal(signal.SIGTSTP, before)


class Target:
    """The process group that gets the signals of this process. What arrives before it exists is sent later."""

    def __init__(self, received: list[int]) -> None:
        self._group = 0
        self._early: list[int] = []
        self._received = received
        self.forwarded: list[Sent] = []
        """The signals that stop this process, as the group got them."""

    def set(self, group: int) -> None:
        self._group = group
        for number in {*self._early, *self._received}:  # `received` also has those from before `forward` was in use
            self._send(number)

    def clear(self) -> None:
        self._group = 0

    def forward(self, number: int, _frame: FrameType | None) -> None:
        if number in STOPPING:
            self._received.append(number)
        if self._group:
            self._send(number)
        else:
            self._early.append(number)

    def _send(self, number: int) -> None:
        if number in STOPPING:
            self.forwarded.append(Sent.now(number))
        send(self._group, number)


@contextmanager
def watchdog(mark: str, grace_seconds: float) -> Iterator[Callable[[int], None]]:
    """A process that ends the command if this one is killed.

    Yields a function that takes the command's process group.
    """
    words = [sys.executable, "-I", "-S", process_tree.__file__, mark, str(grace_seconds)]
    process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True)
    assert process.stdin is not None
    pipe = process.stdin.fileno()
    try:
        yield lambda group: write(pipe, b"%d\n" % group)
        write(pipe, process_tree.DONE)
    finally:
        process.stdin.close()
        process.wait()


def write(pipe: int, data: bytes) -> None:
    try:
        os.write(pipe, data)
    except BrokenPipeError:
        pass  # somebody killed the watchdog


class Terminal:
    """The controlling terminal, if there is one. Only the foreground job may give it away."""

    def __init__(self) -> None:
        try:
            self._file = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC | os.O_NOCTTY)
        except OSError:
            self._file = -1
        self._listener: subprocess.Popen[bytes] | None = None

    def listen_in(self, group: int) -> None:
        """Adds an idle process to `group`. Ctrl-C reaches only the foreground group, and ends that process."""
        if self._file >= 0:
            with suppress(OSError):  # there is no cat, or the command has left its group
                nowhere = subprocess.DEVNULL
                self._listener = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=nowhere, process_group=group)

    def stop_listening(self) -> int:
        """Returns the signal of the keyboard that has reached the group since `listen_in`, or 0."""
        if self._listener is None:
            return 0
        with self._listener as listener:
            listener.kill()
        return -listener.returncode if -listener.returncode in (signal.SIGINT, signal.SIGQUIT) else 0

    def give(self, group: int) -> bool:
        """Makes `group` the foreground group. Returns False if this job is in the background or has no terminal."""
        return self._move(os.getpgrp(), group)

    def take_back(self, group: int) -> bool:
        """Returns False and does nothing if `group` no longer has the terminal, for example after `bg`."""
        return self._move(group, os.getpgrp())

    def _move(self, source: int, target: int) -> bool:
        # Without this block, a process in the background would be stopped by tcsetpgrp.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            foreground = os.tcgetpgrp(self._file) if self._file >= 0 else None
            if foreground == source:
                os.tcsetpgrp(self._file, target)
            return foreground in (source, target)
        except OSError:
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def send(group: int, number: int) -> None:
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        pass


def start(command: Sequence[str], environment: Mapping[str, str]) -> "subprocess.Popen[bytes] | int":
    """Starts the command. Returns the child, or the exit code that a shell gives if it cannot be run."""

    def run(words: Sequence[str]) -> "subprocess.Popen[bytes]":
        # With the files that the shell has opened for it, as in `diff <(one) <(two)`. Python's own are never inherited.
        return subprocess.Popen(words, env={**os.environ, **environment}, process_group=0, close_fds=False)

    try:
        return run(command)
    except (FileNotFoundError, PermissionError):
        return is_runnable(command) or report(command, "cannot be run", NOT_EXECUTABLE)
    except ValueError as error:
        raise Failed(f"{command[0]!r}: {error}") from None
    except OSError as error:
        if error.errno != errno.ENOEXEC or not os.path.exists("/bin/sh"):
            raise
        # It is a script without #!, which a shell runs, too.
        return run(["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]])


ENVIRONMENT_BYTES_MAX = 100_000
"""Linux refuses to start a command with a longer variable."""


@contextmanager
def data_variables(name: str, data: bytes) -> Iterator[dict[str, str]]:
    """Data for a command: the variable `name` has it if it fits, and `name`_FILE is the path of a file that always has
    it.
    """
    with tempfile.TemporaryDirectory(prefix="raftkv-", ignore_cleanup_errors=True) as folder:
        path = os.path.join(folder, "data")
        with open(path, "wb") as file:  # closed again: on Windows, nobody else could open it
            file.write(data)
        is_small = len(data) <= ENVIRONMENT_BYTES_MAX and b"\0" not in data
        yield {f"{name}_FILE": path, **({name: os.fsdecode(data)} if is_small else {})}


def is_runnable(command: Sequence[str]) -> int:
    """Returns OK, or the exit code that a shell gives if there is no such command, after a line on stderr.

    A worker looks before it claims something that it could not work on. Raises OSError if it cannot write temporary
    files.
    """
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
    """Prints what is held, in JSON or as text, and returns on Ctrl-C, on SIGTERM (signals_as_exceptions) or when `lost`
    is set.

    `what` names it for people, as "lock merge". From the first byte of output on, a signal is a normal end.
    """
    # An own event: the exception of a signal handler in the middle of `wait` can leave the event locked.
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
            pass  # on Windows, Ctrl-C does not interrupt the waiting itself
    except KeyboardInterrupt:
        pass
