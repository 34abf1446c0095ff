"""Hands the controlling terminal to a command's process group, and notices the signals that only this group gets."""

import os
import select
import signal
import stat
import threading
import time
from contextlib import suppress

from raftkv_cli.supervision.listener import Listener, blocked

HANG_UP_SECONDS = 3.0
"""A command that exits this soon after its terminal was closed counts as stopped, also without SIGHUP.

The signal comes only when the leader of the session exits, which it may never do. But a command that reads from the
terminal gets the end of its input at once.
"""


class Terminal:
    """The controlling terminal, if there is one. Only the foreground job may hand it to another process group."""

    def __init__(self) -> None:
        try:
            self._file = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC | os.O_NOCTTY)
        except OSError:
            self._file = -1
        self.listener = Listener("SIGINT", "SIGQUIT", "SIGHUP")
        self._is_given = self._is_listening = False
        self._hung_up_at: float | None = None

    def listen_in(self, group: int) -> None:
        """Starts `listener`, because the terminal signals only the foreground group, and notes when it is closed."""
        if self._file >= 0:
            self._is_listening = True
            threading.Thread(target=self._note_hang_up, daemon=True).start()
            self.listener.start(group)

    def has_hung_up(self) -> bool:
        """Whether the terminal was closed while the command had it, and SIGHUP is not ignored, as under nohup."""
        if not self._is_given or signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
            return False
        if self._is_closed(0):
            return True
        try:
            os.tcgetpgrp(self._file)
        except OSError:  # the leader of the session has exited
            return True
        return False

    def has_just_hung_up(self) -> bool:
        """Whether `has_hung_up` has become true within HANG_UP_SECONDS. It is known only after `listen_in`."""
        if not self._is_listening or not self.has_hung_up():
            return False
        return self._hung_up_at is None or time.monotonic() < self._hung_up_at + HANG_UP_SECONDS

    def _note_hang_up(self) -> None:
        if self._is_closed(None):
            self._hung_up_at = time.monotonic()

    def _is_closed(self, timeout_ms: int | None) -> bool:
        terminal = select.poll()
        terminal.register(self._file, 0)  # reports only errors
        return any(event & select.POLLHUP for _, event in terminal.poll(timeout_ms))

    def give(self, group: int) -> bool:
        """Makes `group` the foreground group. Returns False if this job is in the background or has no terminal."""
        self._is_given = self._move(os.getpgrp(), group)
        return self._is_given

    def take_back(self, group: int) -> bool:
        """Returns False and does nothing if `group` no longer has the terminal, for example after `bg`."""
        self._is_given = False
        return self._move(group, os.getpgrp())

    def _move(self, source: int, target: int) -> bool:
        # Block SIGTTOU, with which tcsetpgrp would otherwise suspend a background process.
        with blocked([signal.SIGTTOU]):
            try:
                foreground = os.tcgetpgrp(self._file) if self._file >= 0 else None
                if foreground == source:
                    os.tcsetpgrp(self._file, target)
                return foreground in (source, target)
            except OSError:
                return False


def is_piped() -> bool:
    """Whether another program reads this process's output. It may need the terminal itself, as a pager does."""
    for descriptor in (1, 2):
        with suppress(OSError):  # it is closed
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                return True
    return False
