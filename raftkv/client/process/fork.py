"""Notices that this process is a forked child, and notifies the parts of the client that belong to the parent.

The child has copies of the parent's sockets, locks, sessions and leases, but none of its other threads. os.fork reports
a child at once. A fork in C, such as that of uWSGI, shows only in the process id. So everything that belongs to one
process calls `notice` or `generation` before it is used.

A restored memory snapshot keeps its process id and its threads. sansio/session.py keeps its writes apart.
"""

import os
import sys
import threading
from _thread import RLock  # gevent replaces `threading.RLock`, but not this class.
from importlib import import_module
from os import getpid
from typing import Any, Callable, Protocol
from weakref import WeakSet

from raftkv.common.warning_output import WRITERS
from raftkv.errors import NotHeld


class Inherited(Protocol):
    """An object that has to be reset or disabled in a forked child."""

    def on_forked(self) -> None:
        """Runs in the child, before the object is used there.

        It must not wait for a lock: a thread of the parent may have held it.
        """
        ...


process_id = getpid()
"""The process that the client's objects belong to."""
noticed = 0
"""How many forks lie between the first process and the one with `process_id`."""

_has_warned = False
_registered: WeakSet[Inherited] = WeakSet()
_locks: dict[int, RLock] = {}  # by process id, because a thread of the parent may have held the parent's lock


def notice() -> bool:
    """Notify the registered objects if this is a new child. Returns whether it was one."""
    global process_id, noticed
    if (own_id := getpid()) == process_id:
        return False
    # A child of uWSGI has started its threads by now. The others wait here until the first one has finished.
    with _locks.setdefault(own_id, RLock()):
        if process_id != own_id:
            noticed += 1
            for each in list(_registered):
                each.on_forked()
            process_id = own_id
    return True


def generation() -> int:
    """A number that is higher in a child than in its parent. Unlike a process id, it never comes back."""
    notice()
    return noticed


def has_forked_since(earlier: int) -> bool:
    """Whether this is a child of the process with that generation. It takes no lock, so finalizers may call it."""
    return getpid() != process_id or noticed != earlier


def register(inherited: Inherited) -> None:
    """Have its `on_forked` called in each child of this process."""
    notice()  # first, or an object that was made in a new child would count as the parent's
    _registered.add(inherited)


def new_thread(
    name: str, target: Callable[..., object], *arguments: object, is_brief: bool = False
) -> threading.Thread:
    """Make a thread of the client, which the caller starts. It is a daemon, so it never keeps the program from exiting.

    A thread that `is_brief` serves one call and logs nothing, so it needs no preparation for forks.
    """
    if not is_brief:
        _prepare_for_forks()
    return threading.Thread(target=_run_thread, args=(target, arguments), name=name, daemon=True)


def _run_thread(target: Callable[..., object], arguments: tuple[object, ...]) -> None:
    try:
        target(*arguments)
    finally:
        # Under gevent, a thread also continues in a forked child, where `threading` has unregistered it and would print
        # a KeyError when it exits. This call registers it again.
        threading.current_thread()


def _prepare_for_forks() -> None:
    """Prepare for a thread that keeps running, because the program may fork beside it.

    Warns once if uWSGI will fork without the GIL. A worker that is forked while the thread runs then waits for the GIL
    for ever, before any Python code could notice it.
    """
    # The thread must not be the first to import `logging` when it reports an outage: a child that is forked in the
    # middle of that import would wait for the module's lock for ever. The command line's warnings do without it.
    if not WRITERS:
        import_module("logging")

    global _has_warned
    uwsgi: Any = sys.modules.get("uwsgi")
    is_in_master = hasattr(uwsgi, "masterpid") and uwsgi.masterpid() == getpid()
    if is_in_master and not _has_warned and "py-call-uwsgi-fork-hooks" not in uwsgi.opt:
        _has_warned = True
        import_module("logging").getLogger("raftkv.client").warning(
            "raftkv starts a thread in the master of uWSGI, for `follow`, a lease or background work. Workers that are "
            "forked beside it can hang for good: start uWSGI with --py-call-uwsgi-fork-hooks or --lazy-apps"
        )


def inherited_error(what: str) -> NotHeld:
    """Return the error for a forked child that tries to use what its parent holds."""
    return NotHeld(
        f"{what} belongs to the parent process, and a forked child cannot use or release it: acquire it in this process"
    )


def _in_child() -> None:
    """Do not wait for the first use: the child may never use the client, and must not keep its sockets open."""
    global process_id
    process_id = 0  # in a new namespace of process ids, the child can have the id of its parent
    _locks.clear()
    notice()


if hasattr(os, "register_at_fork"):  # Windows has no forks
    os.register_at_fork(after_in_child=_in_child)
