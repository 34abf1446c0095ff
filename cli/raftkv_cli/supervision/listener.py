"""Notices a signal that a command's process group gets from elsewhere, even if the command catches it."""

import signal
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from typing import Final, Iterable, Iterator

EXIT_SECONDS: Final = 5.0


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


@contextmanager
def blocked(numbers: Iterable[int]) -> Iterator[None]:
    """Blocks signals in this thread."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
