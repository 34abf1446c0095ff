"""The program's side of the option `lease_process`: it starts the lease process, and starts it again if it ends.

The thread goes on renewing (lease_keepalive.py). The process renews what the thread leaves overdue, and revokes the
leases when the program has ended (lease_process_main.py). So nothing is lost while the process starts or after it was
killed, and a program whose thread can run sends no more renewals than without it.

They share a table of the leases (process/lease_table.py), and two pipes. The process's standard input carries its
settings, with the password, and closes when the program ends. Its standard error closes when it ends itself.
"""

import os
import pickle
from contextlib import ExitStack, suppress
from time import monotonic
from typing import Callable, Final

from raftkv.client.process import detached, fork
from raftkv.client.process.lease_table import LeaseTable, Row
from raftkv.client.process.signal_safe_lock import SignalSafeLock
from raftkv.client.sansio.debug_log import warn
from raftkv.client.sansio.lease_schedule import Renewal
from raftkv.client.threads.dispatcher import Dispatcher
from raftkv.errors import ConfigError

MAIN: Final = "raftkv.client.threads.lease_process_main"
CHECK_EVERY_S: Final = 0.05
RESTART_S_MIN: Final = 1.0
RESTART_S_MAX: Final = 60.0
OUTPUT_BYTES_MAX: Final = 65_536


class LeaseProcess:
    """The lease process of one client. Thread-safe."""

    def __init__(self, new_dispatcher: Callable[[], Dispatcher], timeout_s: float) -> None:
        """Raises ConfigError if the system has no memory or descriptor for the table."""
        self._settings = pickle.dumps((new_dispatcher, timeout_s))
        try:
            self._file = LeaseTable.new_file()
            self._table = LeaseTable(self._file)
        except OSError as error:
            raise ConfigError(f"lease_process cannot make its table of leases: {error}") from None
        self._lock = SignalSafeLock()
        self._pipes: list[int] = []
        """This side's ends of the standard error and the standard input of the process; empty while there is none."""
        self._last_line = ""
        self._is_starting = False
        self._checks_at = 0.0
        self._starts_at = 0.0
        self._restart_s = RESTART_S_MIN
        self._closed = False
        fork.after_fork.add(self)

    def add(self, renewal: Renewal) -> None:
        """Have it look after a lease until `renewal.stop_sharing`. One thread at a time may call this."""
        row = renewal.shared_times = self._table.new_row(renewal.lease_id)
        row.fill(renewal.ttl_s, renewal.shared, renewal.valid_until)  # last: an interrupted caller can withdraw it

    def add_patient(self, lease_id: int, ttl_s: float, valid_until: float) -> Row:
        """Have it renew a lease until `withdraw`, also after an outage of any length, and never revoke it."""
        with self._lock:
            row = self._table.new_row(lease_id)
        row.fill(ttl_s, True, valid_until, is_patient=True)
        return row

    def pause(self, is_paused: bool) -> None:
        """Have it renew nothing, or go on."""
        if not self._closed:
            self._table.pause(is_paused)

    def keep_running(self) -> None:
        """Start the process unless it runs. A failure is logged, and a later call tries again."""
        if (now := monotonic()) < self._checks_at:  # a loop over one lock needs no system call in each turn
            return
        with self._lock:
            if self._closed or self._is_starting:
                return
            if self._pipes and self._has_ended():
                self._close_pipes()
                warn("the lease process has ended (%s), and is started again", self._last_line or "by a signal")
                self._last_line = ""
            if self._pipes or now < self._starts_at:
                self._checks_at = now + CHECK_EVERY_S
                return
            # One that ends at once is started less and less often.
            has_lasted = now > self._starts_at + RESTART_S_MAX
            self._restart_s = RESTART_S_MIN if has_lasted else min(2 * self._restart_s, RESTART_S_MAX)
            try:
                self._is_starting = True  # the lock does not keep out other greenlets, nor a signal handler
                self._spawn()
            except (OSError, ConfigError) as error:
                self._close_pipes()
                warn("the lease process could not be started: %s. Only a thread renews leases until it runs", error)
            finally:
                self._is_starting = False
                self._starts_at = now + self._restart_s

    def close(self) -> None:
        """End the process. It revokes the leases that are still in the table."""
        with self._lock:
            self._let_go()

    def on_forked(self) -> None:
        """The process belongs to the parent. A copy of the pipe would hide from it that the parent has called exec."""
        self._lock = SignalSafeLock()
        # The `subprocess` of gevent forks in Python. In that child, the table is about to be passed on.
        if self._is_starting:
            self._closed = True
            self._close_pipes()
        else:
            self._let_go()

    def _let_go(self) -> None:
        if not self._closed:
            self._closed = True
            self._close_pipes()
            with suppress(OSError):  # the program has closed all its descriptors
                os.close(self._file)

    def _spawn(self) -> None:
        with ExitStack() as theirs:
            # Neither side waits for the other to read its standard error.
            ours, stderr = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            theirs.callback(os.close, stderr)
            self._pipes.append(ours)
            stdin, ours = os.pipe()
            theirs.callback(os.close, stdin)
            self._pipes.append(ours)
            stat = os.open(detached.OWN_STAT, os.O_RDONLY)
            theirs.callback(os.close, stat)
            # Before the start, because the program may be blocked or killed right after it.
            os.set_blocking(ours, False)
            if os.write(ours, self._settings) < len(self._settings):
                raise ConfigError("the client's options do not fit into a pipe")
            detached.start(MAIN, (self._file, stat), stdin=stdin, stderr=stderr)

    def _has_ended(self) -> bool:
        try:
            with open(self._pipes[0], "rb", buffering=0, closefd=False) as pipe:  # eventlet's `os.read` would wait
                while output := pipe.read(OUTPUT_BYTES_MAX):
                    self._last_line = output.decode(errors="replace").strip().rpartition("\n")[2] or self._last_line
            return output is not None
        except OSError as error:
            self._last_line = str(error)
        return True

    def _close_pipes(self) -> None:
        while self._pipes:
            with suppress(OSError):
                os.close(self._pipes.pop())
