"""Checks that an asyncio client is used only in the event loop that it belongs to, its `home`.

In any other loop its answers would not arrive, and two loops would use its sockets at once.
"""

import asyncio
import os
from asyncio import _get_running_loop
from typing import Final

from raftkv.client.process import fork
from raftkv.errors import InvalidRequest

running_loop: Final = _get_running_loop
"""Like asyncio.get_running_loop, but returns None instead of raising if no loop runs."""

PARENT_LOOP: Final = object()
"""Replaces `home` in a forked child. The event loop belongs to the parent, even if the child runs its copy."""


def require_loop() -> asyncio.AbstractEventLoop:
    """The running event loop. Raises RuntimeError if there is none, as under trio."""
    loop = running_loop()
    if loop is None:
        raise RuntimeError(
            "no running event loop: raftkv.connect is for asyncio. Use raftkv.Client, which needs none; under trio, "
            "call it in a thread (trio.to_thread.run_sync)"
        )
    return loop


def check_loop(home: object, what: str = "this client") -> None:
    """Raise InvalidRequest unless this code runs in the event loop `home`."""
    if fork.notice():
        home = PARENT_LOOP  # the caller has read its attribute before that was changed
    running = running_loop()
    if running is home:
        return
    if home is PARENT_LOOP or running is None:
        raise InvalidRequest(f"{what} belongs to the event loop of the parent process: make a client in this process")
    raise InvalidRequest(
        f"{what} belongs to another event loop, that of its first call: "
        "make a client in each event loop (each asyncio.run), or use raftkv.Client, which all threads can share"
    )


def is_over(home: object) -> bool:
    """Whether the event loop is closed or belongs to the parent process, so that no cleanup can run in it."""
    if fork.notice():
        return True
    return not isinstance(home, asyncio.AbstractEventLoop) or home.is_closed() or running_loop() is None


def detach_from_parent(transport: asyncio.BaseTransport | None) -> None:
    """In a forked child: redirect the transport's file descriptor to /dev/null.

    The child's copy of the event loop may still read, write or close the transport. That must not affect the parent's
    socket.
    """
    sock = None if transport is None else transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0:
        return
    try:
        nothing = os.open(os.devnull, os.O_RDWR)
        os.dup2(nothing, sock.fileno(), inheritable=False)
        os.close(nothing)
    except OSError:
        pass  # no descriptor is free; do not raise, because other objects still have to be notified of the fork
