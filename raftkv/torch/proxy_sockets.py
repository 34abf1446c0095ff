"""Accepts the connections of a proxy, each of which needs a file. The usual soft limit is 1,024 open files.

Ranks inherit their agent's limit, and `select` fails above 1,024. So the limit is raised only when connections approach
it, which is after the agent has started its ranks, and it is put back before the ranks of the next round start.
asyncio's own server cannot do that: it accepts its whole backlog at once, and logs a traceback for each place in it.
"""

import asyncio
import errno
import logging
import socket
import sys
import threading
from contextlib import suppress
from ipaddress import ip_address
from typing import Callable, Final

if sys.platform != "win32":
    import resource

logger = logging.getLogger(__name__)

RAISE_MARGIN_FILES: Final = 128  # the limit is raised when fewer are left
RESERVED_FILES: Final = 8  # without them, the process could not reconnect to the cluster
PAUSE_S: Final = 1.0  # before the next attempt, if the system has no file or memory for a connection
_EXHAUSTED: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def is_loopback(host: str) -> bool:
    """Whether this name or address means the own host everywhere."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _FileLimit:
    """The soft limit of open files, which all proxies of the process share. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._original: int | None = None
        self._raised: int | None = None

    def add_user(self) -> None:
        with self._lock:
            self._users += 1

    def remove_user(self) -> None:
        """Put the limit back after the last user, unless the program has set another one meanwhile."""
        with self._lock:
            self._users -= 1
            if self._users == 0 and self._original is not None:
                soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
                if soft == self._raised:
                    with suppress(OSError, ValueError):
                        resource.setrlimit(resource.RLIMIT_NOFILE, (self._original, hard))
                self._original = None

    def make_room(self, used: int) -> bool:
        """Raise the limit if `used` files are near it. Returns whether RESERVED_FILES are then left."""
        if sys.platform == "win32":
            return True
        with self._lock:
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            if soft == resource.RLIM_INFINITY or used + RAISE_MARGIN_FILES <= soft:
                return True
            # It doubles, because macOS has no hard limit, but refuses a soft limit that is too high.
            wanted = 2 * soft if hard == resource.RLIM_INFINITY else min(2 * soft, hard)
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                if self._original is None:
                    self._original = soft
                self._raised = wanted
                soft = wanted
            return used + RESERVED_FILES <= soft


_file_limit: Final = _FileLimit()


class Acceptor:
    """Passes each new connection to `serve`, which then owns it. A connection beyond the limit is closed at once."""

    def __init__(self, serve: Callable[[socket.socket], None]) -> None:
        self._serve = serve
        self._listeners: list[socket.socket] = []
        self._has_logged = False

    async def open(self, host: str, port: int) -> int:
        """Listen on all addresses of the host, and return the port. Raises OSError."""
        bound = await asyncio.get_running_loop().create_server(asyncio.Protocol, host, port, start_serving=False)
        _file_limit.add_user()
        try:
            for original in bound.sockets:
                listener = original.dup()
                self._listeners.append(listener)
                listener.setblocking(False)
                # All ranks connect at once. A connection that does not fit into the backlog is retried after a second.
                listener.listen(socket.SOMAXCONN)
                self._watch(listener)
        except OSError:
            self.close()
            raise
        finally:
            bound.close()
        return int(self._listeners[0].getsockname()[1])

    def stop_listening(self) -> None:
        while self._listeners:
            listener = self._listeners.pop()
            asyncio.get_running_loop().remove_reader(listener.fileno())
            listener.close()

    def close(self) -> None:
        """Give up the raised limit. Call it once, when the connections are closed."""
        self.stop_listening()
        _file_limit.remove_user()

    def _watch(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        for _ in range(socket.SOMAXCONN):
            try:
                connection, _ = listener.accept()
            except OSError as error:
                if error.errno in _EXHAUSTED:
                    self._pause(listener, error)
                return  # otherwise the backlog is empty, or a client has given up
            # The system assigns the lowest free number, so all lower ones are in use.
            used = connection.fileno() + 1
            if _file_limit.make_room(used):
                self._serve(connection)
            else:
                connection.close()
                self._log_once(f"this process has {used} open files, and may not raise its limit")

    def _pause(self, listener: socket.socket, error: OSError) -> None:
        # Other code has used up the files. The listener stays readable, so the event loop would spin.
        loop = asyncio.get_running_loop()
        loop.remove_reader(listener.fileno())
        loop.call_later(PAUSE_S, self._watch, listener)
        if error.errno != errno.EMFILE or not _file_limit.make_room(resource.getrlimit(resource.RLIMIT_NOFILE)[0]):
            self._log_once(str(error))

    def _log_once(self, cause: str) -> None:
        if not self._has_logged:
            self._has_logged = True
            logger.error(
                "the ranks' store accepts no more connections: %s. Each rank needs at least one file here. Raise the "
                "hard limit of open files (`ulimit -Hn`, or LimitNOFILE under systemd)",
                cause,
            )
