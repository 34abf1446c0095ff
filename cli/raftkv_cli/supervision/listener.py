"""Notices a signal that a command's process group gets from elsewhere, even if the command catches it.

Only a member of a group can notice a signal to that group, so the command can see the listener, as with `pgrep -g`.
"""

import select
import signal
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from typing import Final, Iterable, Iterator

EXIT_SECONDS: Final = 5.0
DESCENT_SECONDS: Final = 0.5
"""The time that a sender who signals every process has to get from the children to the grandchildren."""
CAT_BELOW_A_SHELL: Final = "trap '' INT HUP QUIT USR1 USR2 TSTP; cat; exit"
"""`exit` keeps the shell from replacing itself with `cat`."""


class Listener:
    """An idle `cat` process in the group. One of the named signals kills it, and its exit status then shows which."""

    def __init__(self, *names: str) -> None:
        self._numbers = {getattr(signal, name) for name in names}
        self._process: subprocess.Popen[bytes] | None = None
        self._waiter = threading.Thread(target=self._wait, daemon=True)
        self.pid = 0
        """0 unless it is listening."""
        self.number = 0
        """The signal that the group has got, or 0."""
        self.signalled_at = float("-inf")
        """When it has got that signal, as a time of `time.monotonic`."""

    def start(self, group: int) -> None:
        # `cat` inherits the blocked signals. OSError: there is no cat, or the command has left its group.
        with blocked(signal.valid_signals() - self._numbers), suppress(OSError):
            nowhere = subprocess.DEVNULL
            self._process = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=nowhere, process_group=group)
            self.pid = self._process.pid
            self._waiter.start()

    def stop(self) -> None:
        """Afterwards, `number` covers all signals that were sent before this call."""
        if self._process is None or self._process.stdin is None:
            return
        # The end of its input lets `cat` act on a pending signal first. SIGKILL would overtake that signal.
        self._process.stdin.close()
        self._process.send_signal(signal.SIGCONT)
        self._waiter.join(EXIT_SECONDS)
        self._process.kill()

    def _wait(self) -> None:
        assert self._process is not None
        if (number := -self._process.wait()) in self._numbers:
            self.number, self.signalled_at = number, time.monotonic()
        self.pid = 0


class ChildrenListener:
    """Notices a SIGTERM that is sent to this process's direct children alone, as by `pkill -P`.

    A `Listener` is a direct child too, so it cannot tell that from a signal to its group. This is a shell with an idle
    `cat` below it, both outside of that group. A signal to the group kills neither, one to every process kills both,
    and one to the direct children kills only the shell.
    """

    def __init__(self) -> None:
        self._shell: subprocess.Popen[bytes] | None = None
        self.pid = 0
        """The shell's pid, or 0 if it was not started."""

    def start(self) -> None:
        words = ["/bin/sh", "-c", CAT_BELOW_A_SHELL]
        pipe = subprocess.PIPE
        with suppress(OSError):  # there is no shell
            self._shell = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, process_group=0)
            self.pid = self._shell.pid

    def have_only_children_got_sigterm(self) -> bool:
        """Waits up to DESCENT_SECONDS for the signal to reach the grandchild."""
        if self._shell is None or self._shell.stdout is None:
            return False
        output = select.poll()
        output.register(self._shell.stdout, select.POLLIN)
        have_both_exited = bool(output.poll(DESCENT_SECONDS * 1000))  # they write nothing, so the pipe was closed
        return not have_both_exited and self._shell.poll() == -signal.SIGTERM

    def stop(self) -> None:
        if self._shell is not None:
            with suppress(subprocess.TimeoutExpired):  # somebody has suspended it
                self._shell.communicate(timeout=EXIT_SECONDS)
            self._shell.kill()
            self._shell = None


@contextmanager
def blocked(numbers: Iterable[int]) -> Iterator[None]:
    """Blocks signals in this thread."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
