"""Notifies parts of the client in a new child of os.fork, before any other code of the program runs there.

The child has copies of the parent's sockets, locks, sessions and leases, but none of its other threads.
"""

import os
from _weakrefset import WeakSet  # as `threading` does: `weakref` would be one more import for the command line
from typing import Protocol

from raftkv.errors import NotHeld


class Inherited(Protocol):
    """An object that has to be reset or disabled in a forked child."""

    def on_forked(self) -> None:
        """Runs in the child, which has no other threads yet.

        It must not wait for a lock: a thread of the parent may have held it.
        """
        ...


after_fork: WeakSet[Inherited] = WeakSet()
"""Add an object to have its `on_forked` called in each child."""


generation = 0
"""The number of forks between the first process and this one.

Comparing it costs less than a system call for the process id.
"""


def inherited_error(what: str) -> NotHeld:
    """Return the error for a forked child that tries to use what its parent holds."""
    return NotHeld(
        f"{what} belongs to the parent process, and a forked child cannot use or release it: acquire it in this process"
    )


def _notify_all() -> None:
    global generation
    generation += 1
    for each in list(after_fork):
        each.on_forked()


if hasattr(os, "register_at_fork"):  # Windows has no forks
    os.register_at_fork(after_in_child=_notify_all)
