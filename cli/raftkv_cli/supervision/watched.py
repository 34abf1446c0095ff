"""The holder's side of watchdog.py: starts that process, and tells it about the command and the lease."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from typing import Callable, Final, Iterator, Sequence

from raftkv_cli.supervision import watchdog
from raftkv_cli.supervision.deadlines import RENEWAL_POLL_SECONDS, Deadlines, deadlines_of, update_seconds
from raftkv_cli.supervision.leftovers import Rules
from raftkv_cli.supervision.supervisor import Supervisor, lease_clock

PROGRAM: Final = (
    "import sys; sys.path.append(sys.argv[1]); from raftkv_cli.supervision.watchdog import watch; "
    "watch(sys.argv[2], float(sys.argv[3]))"
)
IMPORT_PATH: Final = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))


class WatchedSupervisor(Supervisor):
    """The supervisor of a held command. Of it and its watchdog, only the first to stop the command sends SIGTERM."""

    def __init__(self, mark: str, rules: Rules, valid_for: Callable[[], float]) -> None:
        super().__init__(0, mark)
        self._rules = rules
        self._valid_for = valid_for
        self._is_overdue = False
        self._closed = threading.Event()
        self._renewals: threading.Thread | None = None
        self._reading = threading.Lock()
        words = [sys.executable, "-I", "-S", "-c", PROGRAM, IMPORT_PATH, mark, str(rules.orphan_grace_seconds)]
        pipe = subprocess.PIPE
        self._watchdog = subprocess.Popen(words, bufsize=0, stdin=pipe, stdout=pipe, start_new_session=True)
        assert self._watchdog.stdin is not None
        assert self._watchdog.stdout is not None
        self._orders, self._reports = self._watchdog.stdin, self._watchdog.stdout
        os.set_blocking(self._reports.fileno(), False)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """The watchdog exits at the end of the block. After an exception or a deadline, it stops the command first."""
        with self._watchdog:
            try:
                yield
            finally:
                self._closed.set()
                if self._renewals is not None:
                    self._renewals.join()
            if not self.is_overdue():  # Otherwise it may still be stopping processes that only it has seen.
                self._watchdog.kill()  # after a short command, that saves the rest of its start

    def set_group(self, group: int) -> None:
        self.group = group
        self._tell(b"%b %d" % (watchdog.GROUP, group))

    def enforce_deadlines(self, received: Sequence[int]) -> bool:
        """Makes the watchdog stop the command before the lease can expire. Returns whether the command may start.

        After an outage, a hold can be acquired before its lease is renewed. This waits for that renewal, until the
        hold is lost or `received` has a stop signal.
        """
        while not received and (deadlines := self._deadlines()):
            if lease_clock() < deadlines.stop_at:
                self._tell_deadlines(deadlines)
                self._renewals = threading.Thread(target=self._send_renewals, args=(deadlines,), daemon=True)
                self._renewals.start()
                return True
            self._closed.wait(RENEWAL_POLL_SECONDS)
        return False

    def is_overdue(self) -> bool:
        """Whether the command is or was stopped because of a deadline."""
        with self._reading, suppress(ValueError):  # the pipe is closed
            if self._reports.read(1):
                self._is_overdue = True
        return self._is_overdue

    def terminate(self) -> None:
        if not self.is_overdue():
            super().terminate()

    def warn_of_kill(self) -> None:
        if not self.is_overdue():
            super().warn_of_kill()

    def note_group_terminated(self) -> None:
        self._tell(watchdog.TERMINATED)
        super().note_group_terminated()

    def _deadlines(self) -> Deadlines | None:
        """Returns None if the hold is lost."""
        # The clock is read before the validity, so a pause of this process can only make the deadlines earlier.
        now, valid_for, rules = lease_clock(), self._valid_for(), self._rules
        grace_seconds = rules.grace_before_expiry_seconds or 0.0
        return deadlines_of(now, [(valid_for, rules.ttl_seconds)], grace_seconds) if valid_for > 0 else None

    def _send_renewals(self, sent: Deadlines) -> None:
        pause = update_seconds(self._rules.ttl_seconds)
        # At the end of an outage, a renewal that comes just in time must reach the watchdog in time, too.
        while not self._closed.wait(min(pause, max(RENEWAL_POLL_SECONDS, (sent.stop_at - lease_clock()) / 2))):
            # A hold that was broken keeps its last deadlines, so that its command still has a grace period.
            if (deadlines := self._deadlines()) and deadlines.kill_at > sent.kill_at + pause / 10:
                self._tell_deadlines(sent := deadlines)
            if lease_clock() + pause >= sent.kill_at and self._watchdog.poll() is not None:
                self._is_overdue = True  # somebody killed the watchdog, so this thread has to act
                self.send(signal.SIGKILL)

    def _tell_deadlines(self, deadlines: Deadlines) -> None:
        self._tell(b"%b %f %f" % (watchdog.DEADLINES, *deadlines))

    def _tell(self, line: bytes) -> None:
        with suppress(BrokenPipeError, ValueError):  # somebody killed the watchdog, or the pipe is closed
            self._orders.write(line + b"\n")
