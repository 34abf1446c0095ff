"""Resolves host names for both clients, within the caller's deadline.

getaddrinfo cannot be interrupted, and takes 10 s or more if the resolver does not answer. So each name is resolved in a
daemon thread that is never joined, and a call stops waiting at its own deadline. Connections to the same name share a
lookup, so an unresponsive resolver costs one thread per name.
"""

import os
import socket
import threading
from typing import Any, Callable, Final, Sequence, TypeAlias

from raftkv.client.process import fork

AddressInfo: TypeAlias = tuple[int, int, int, str, Any]
"""As getaddrinfo gives it: family, kind, protocol, canonical name, socket address."""


class _Lookup:
    """A lookup in its own thread."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._found: Sequence[AddressInfo] = ()
        self._error: Exception | None = None
        self._waiting: list[Callable[[], None]] = []
        self.is_over = False

    def start(self) -> None:
        try:
            fork.new_thread("raftkv-name-lookup", self._run, is_brief=True).start()
        except RuntimeError:  # no thread can be started, for example because the program is exiting
            self._run()

    def call_when_over(self, callback: Callable[[], None]) -> None:
        """Call `callback` once when the lookup has finished. It may be called in any thread."""
        self._waiting.append(callback)
        if self.is_over:
            self._wake()

    def result(self) -> Sequence[AddressInfo]:
        """Return the addresses. Raises OSError or UnicodeError."""
        if self._error is not None:
            raise self._error.with_traceback(None)  # it may be raised in several threads
        return self._found

    def _run(self) -> None:
        # Pass bytes if possible: for a str, Python loads its IDNA tables, which takes 2 ms.
        name: str | bytes = self._host.encode("ascii") if self._host.isascii() else self._host
        try:
            self._found = socket.getaddrinfo(name, self._port, type=socket.SOCK_STREAM)
        except Exception as error:
            self._error = error
        self.is_over = True
        self._wake()

    def _wake(self) -> None:
        while self._waiting:
            try:
                callback = self._waiting.pop()
            except IndexError:
                return  # another thread was faster
            callback()


_lookups: Final[dict[tuple[int, str, int], _Lookup]] = {}
"""The latest lookup of each name.

The key includes the process id, because a forked child lacks the parent's threads.
"""


_accepting: Final[dict[tuple[str, int], Any]] = {}
"""For each name with several addresses, the address that accepted the latest connection."""


def note_accepting(host: str, port: int, target: Any) -> None:
    """Remember that this address of the host accepts connections, and try it first from now on.

    The other addresses may drop packets, which costs time.
    """
    _accepting[host, port] = target


def _in_order(host: str, port: int, found: Sequence[AddressInfo]) -> Sequence[AddressInfo]:
    return sorted(found, key=lambda info: bool(info[4] != _accepting.get((host, port))))


def resolve(host: str, port: int, timeout_s: float | None) -> Sequence[AddressInfo]:
    """The addresses of a host. Raises OSError, also when the resolver does not answer in time, or UnicodeError."""
    literal = _literal(host, port)
    if literal:
        return literal
    lookup = _find_lookup(host, port)
    over = threading.Lock()
    over.acquire()
    lookup.call_when_over(over.release)
    if not over.acquire(timeout=-1 if timeout_s is None else min(timeout_s, threading.TIMEOUT_MAX)):
        raise socket.gaierror(socket.EAI_AGAIN, "the name was not resolved in time")
    return _in_order(host, port, lookup.result())


async def resolve_async(host: str, port: int) -> Sequence[AddressInfo]:
    """Like `resolve`, for asyncio. It has no timeout, but can be cancelled at any time."""
    from asyncio import get_running_loop

    literal = _literal(host, port)
    if literal:
        return literal
    loop = get_running_loop()
    over = loop.create_future()

    def end_wait() -> None:
        if not over.done():
            over.set_result(None)

    def wake() -> None:
        try:
            loop.call_soon_threadsafe(end_wait)
        except RuntimeError:
            pass  # the loop was closed

    lookup = _find_lookup(host, port)
    lookup.call_when_over(wake)
    await over
    return _in_order(host, port, lookup.result())


def _find_lookup(host: str, port: int) -> _Lookup:
    """The lookup of this name that is under way, or a new one."""
    key = os.getpid(), host, port
    lookup = _lookups.get(key)
    if lookup is None or lookup.is_over:
        lookup = _Lookup(host, port)
        lookup.start()
        # Store it only after the start: no call may wait for a lookup that a signal handler kept from starting.
        _lookups[key] = lookup
    return lookup


def _literal(host: str, port: int) -> Sequence[AddressInfo]:
    """Return the address if `host` is an IP address, and nothing if it is a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        return [(family, socket.SOCK_STREAM, 0, "", (host, port))]
    return ()
