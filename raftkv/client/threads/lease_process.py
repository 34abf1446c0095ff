"""The program's side of the lease process: starts it, and restarts it if it exits.

The program's thread still renews the leases (lease_keepalive.py). The process renews only overdue leases
(lease_process_main.py). So no lease is lost while the process starts or after it was killed, and a program whose thread
can run sends no extra renewals. With `lease_process=True`, the process also revokes the leases of an exited program.

The two share a table of leases (process/lease_table.py) and two pipes. The process's stdin carries its settings,
including the password, and closes when the program exits. Its stderr closes when the process itself exits.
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
# A process that revokes nothing waits before it imports raftkv, so that a short-lived client does not pay for that.
LOAD_DELAY_TTL_SHARE: Final = 0.05
LOAD_DELAY_S_MAX: Final = 0.5


class LeaseProcess:
    """The lease process of one client. Thread-safe."""

    def __init__(self, new_dispatcher: Callable[[], Dispatcher], timeout_s: float, *, revokes: bool = False) -> None:
        """With `revokes`, the process revokes the leases that are not shared when the program has exited.

        Raises ConfigError if the process cannot work on this system, or there is no memory or descriptor for the table.
        """
        detached.check_system()
        self._revokes = revokes
        self._load_delay_s = 0.0
        self._settings = (new_dispatcher, timeout_s)
        try:
            self._file = LeaseTable.new_file()
            self._table = LeaseTable(self._file)
        except OSError as error:
            raise ConfigError(f"lease_process cannot make its table of leases: {error}") from None
        self._lock = SignalSafeLock()
        self._pipes: list[int] = []
        """The program's ends of the pipes for the process's stderr and stdin. Empty while no process runs."""
        self._last_line = ""
        self._is_starting = False
        self._checks_at = 0.0
        self._starts_at = 0.0
        self._restart_s = RESTART_S_MIN
        self._closed = False
        fork.register(self)

    def add(self, renewal: Renewal) -> None:
        """Let the process renew a lease until `renewal.stop_sharing`. Only one thread at a time may call this."""
        if not self._revokes:
            self._load_delay_s = min(LOAD_DELAY_S_MAX, LOAD_DELAY_TTL_SHARE * renewal.ttl_s)
        row = renewal.shared_times = self._table.new_row(renewal.lease_id)
        # Fill the row last, so that an interrupted caller can always withdraw it through `renewal`.
        row.fill(renewal.ttl_s, renewal.shared or not self._revokes, renewal.valid_until)
        renewal.has_lease_process = True

    def add_until_gone(self, lease_id: int, ttl_s: float, valid_until: float) -> Row:
        """Let the process renew a lease until `withdraw`, even after an outage of any length, and never revoke it."""
        with self._lock:
            row = self._table.new_row(lease_id)
        row.fill(ttl_s, True, valid_until, is_patient=True)
        return row

    def pause(self, is_paused: bool) -> None:
        """Pause or resume the renewals of the process."""
        if not self._closed:
            self._table.pause(is_paused)

    def keep_running(self) -> None:
        """Start the process unless it is running. A failure is logged, and a later call tries again."""
        # Limit the checks, so that a loop that acquires a lock does not make a system call in each iteration.
        if (now := monotonic()) < self._checks_at:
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
            # Back off exponentially if the process keeps exiting soon after its start.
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
        """Stop the process. With `revokes`, it revokes the leases that are still in the table."""
        with self._lock:
            self._close_descriptors()

    def on_forked(self) -> None:
        """In a forked child: close the pipes, because the lease process belongs to the parent.

        An open copy of its stdin would keep the lease process from noticing that the parent has called exec.
        """
        self._lock = SignalSafeLock()
        # gevent's `subprocess` forks in Python, which runs this hook. That child is about to become the lease process,
        # so the table's descriptor has to stay open.
        if self._is_starting:
            self._closed = True
            self._close_pipes()
        else:
            self._close_descriptors()

    def _close_descriptors(self) -> None:
        if not self._closed:
            self._closed = True
            self._close_pipes()
            with suppress(OSError):  # the program has closed all its descriptors
                os.close(self._file)

    def _spawn(self) -> None:
        with ExitStack() as theirs:
            # The stderr pipe is non-blocking, so that neither side ever waits for the other.
            ours, stderr = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            theirs.callback(os.close, stderr)
            self._pipes.append(ours)
            stdin, ours = os.pipe()
            theirs.callback(os.close, stdin)
            self._pipes.append(ours)
            stat = os.open(detached.OWN_STAT, os.O_RDONLY)
            theirs.callback(os.close, stat)
            # Write the settings before the process starts, because the program may be blocked or killed right after.
            os.set_blocking(ours, False)
            settings = pickle.dumps(self._settings)  # They include the members, which may have changed.
            if os.write(ours, settings) < len(settings):
                raise ConfigError("the client's options do not fit into a pipe")
            detached.start(MAIN, (self._file, stat), stdin=stdin, stderr=stderr, delay_s=self._load_delay_s)

    def _has_ended(self) -> bool:
        """Whether the process has closed its stderr. Keeps the last line of its output for the warning."""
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
