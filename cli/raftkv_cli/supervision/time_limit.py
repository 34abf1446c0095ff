"""The time limit of a command that runs under a grant. held_command.py and its Windows variant enforce it."""

import threading
from typing import Callable

from raftkv_cli.supervision.leftovers import Sent


class TimeLimit:
    """A deadline at which the grant passes to another client, whose command may need the same machine.

    The command has to exit before then. It gets SIGTERM when `notice` is set, or at `notice_at`, a time of
    `lease_clock`. `seconds_left` returns how long it may still run, once it has got that signal.
    """

    def __init__(
        self, notice: threading.Event, seconds_left: Callable[[], float], notice_at: float | None = None
    ) -> None:
        self.notice = notice
        self.seconds_left = seconds_left
        self.notice_at = notice_at
        self.announced: Sent | None = None
        """The SIGTERM that was sent to the command, or None before the notice."""
        self.was_exceeded = False
        """The command did not exit in time, and was killed."""
