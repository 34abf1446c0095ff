"""The time limit of a command that runs under a grant. held_command.py and its Windows variant enforce it."""

import threading
from dataclasses import dataclass
from typing import Callable

from raftkv_cli.leftovers import Sent


@dataclass
class TimeLimit:
    """A time after which what is held is given to another client, whose command may need the same machine.

    So the command has to end before that. `notice` is set when its end is announced; without an announcement within
    `run_seconds`, the command gets a signal nevertheless. `seconds_left` says how long it then may go on.
    """

    notice: threading.Event
    seconds_left: Callable[[], float]
    run_seconds: float | None = None
    announced: Sent | None = None
    """The signal, once the command has got it."""
    was_exceeded: bool = False
    """The command did not end in time, and was killed."""
