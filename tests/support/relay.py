"""The TCP relay of the tests: a tunnel, a round-robin balancer, a slow link, or a proxy that loses replies.

It works above TCP, so it loses no packets and has no slow start. Its thread connects from the network namespace of the
thread that made it.
"""

import asyncio
import itertools
import socket
import struct
import threading
from contextlib import suppress
from pathlib import Path

RECEIVE_BYTES = 32 * 1024
SEGMENT_S = 0.02  # A slow link delivers something this often.
DEADLINE_S = 60
RESET_ON_CLOSE = struct.pack("ii", 1, 0)
UNLIMITED = float("inf")


class Relay:
    """Forwards each connection to `address` to the next of the `targets`, until `close` or the end of its `with` block.

    It listens on the loopback `port` (any by default), or on the Unix socket at `path`. Each connection has the
    bandwidth `bytes_per_s` in each direction. A slow link reads `queue_s` ahead of its bandwidth, like a router; by
    default it takes all data at once, like ssh.

    `sent_bytes` and `received_bytes` count what the clients have sent, and what the targets have answered.
    """

    def __init__(
        self,
        *targets: str,
        port: int = 0,
        path: Path | None = None,
        round_trip_s: float = 0.0,
        bytes_per_s: float = UNLIMITED,
        queue_s: float = UNLIMITED,
    ) -> None:
        self.sent_bytes = self.received_bytes = self.replies_lost_count = 0
        self._targets = itertools.cycle(targets)
        self._round_trip_s, self._bytes_per_s, self._queue_s = round_trip_s, bytes_per_s, queue_s
        self._connections: dict[asyncio.Task, tuple[socket.socket, socket.socket]] = {}
        self._muted: set[socket.socket] = set()
        self._replies_until_cut = -1
        if path is None:
            self._listener = socket.create_server(("127.0.0.1", port))
            self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        else:
            self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
            self.address = f"unix:{path}"
        if queue_s != UNLIMITED:
            # With the large segments and buffers of loopback, the sender would not notice the bandwidth for megabytes.
            self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * RECEIVE_BYTES)
            self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        self._listener.setblocking(False)
        self._loop = asyncio.SelectorEventLoop()
        self._loop.add_reader(self._listener, self._accept)
        self._thread = threading.Thread(target=self._loop.run_forever, name="relay", daemon=True)
        self._thread.start()

    def __enter__(self) -> "Relay":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def lose_replies(self) -> None:
        """From now on requests on the open connections arrive, but their answers do not."""
        self._muted = {server for _, server in self._connections.copy().values()}

    def cut_at_reply(self, number: int) -> None:
        """Lets so many further replies pass, and then closes the connection in place of the next one."""
        self._replies_until_cut = number

    def reset(self) -> None:
        """Resets all open connections; new ones work."""
        asyncio.run_coroutine_threadsafe(self._reset(), self._loop).result(DEADLINE_S)

    def close(self) -> None:
        """Resets all connections, and frees the port."""
        self._loop.call_soon_threadsafe(self._loop.remove_reader, self._listener)
        self._loop.call_soon_threadsafe(self._listener.close)
        self.reset()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(DEADLINE_S)
        self._loop.close()

    async def _reset(self) -> None:
        for task, ends in self._connections.items():
            for end in ends:
                with suppress(OSError):  # macOS refuses options once the peer has disconnected
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self) -> None:
        with suppress(BlockingIOError, ConnectionError):
            ends = self._listener.accept()[0], socket.socket()
            task = self._loop.create_task(self._connect(*ends))
            self._connections[task] = ends
            task.add_done_callback(self._disconnect)  # it also runs if the task is cancelled before it has started

    def _disconnect(self, task: asyncio.Task) -> None:
        for end in self._connections.pop(task):
            end.close()

    async def _connect(self, client: socket.socket, server: socket.socket) -> None:
        host, _, port = next(self._targets).rpartition(":")
        client.setblocking(False)
        server.setblocking(False)
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.sleep(self._round_trip_s)  # the handshake of TCP
        # A link that is not slow stores next to nothing, so the sender notices a receiver that does not read.
        segments_max = 0 if self._round_trip_s or self._bytes_per_s != UNLIMITED else 1
        try:
            await self._loop.sock_connect(server, (host, int(port)))
            async with asyncio.TaskGroup() as tasks:
                for source, target in ((client, server), (server, client)):
                    segments = asyncio.Queue(segments_max)
                    tasks.create_task(self._receive(source, segments, is_client=source is client))
                    tasks.create_task(self._deliver(segments, target))
        except* (OSError, EOFError):
            pass  # the target is down, or one side has closed the connection

    async def _receive(self, source: socket.socket, segments: asyncio.Queue, *, is_client: bool) -> None:
        free_at = 0.0
        segment_bytes = max(1, int(min(RECEIVE_BYTES, self._bytes_per_s * SEGMENT_S)))
        with suppress(OSError):
            while data := await self._loop.sock_recv(source, segment_bytes):
                if is_client:
                    self.sent_bytes += len(data)
                else:
                    self.received_bytes += len(data)
                    self._replies_until_cut -= 1
                    if self._replies_until_cut == -1:
                        self.replies_lost_count += 1
                        break
                if source in self._muted:
                    self.replies_lost_count += 1
                else:
                    free_at = max(free_at, self._loop.time()) + len(data) / self._bytes_per_s
                    await segments.put((free_at + self._round_trip_s / 2, data))
                await asyncio.sleep(free_at - self._queue_s - self._loop.time())
        await segments.put(None)

    async def _deliver(self, segments: asyncio.Queue, target: socket.socket) -> None:
        """Raises EOFError after the last segment, which stops both directions."""
        while segment := await segments.get():
            arrives_at, data = segment
            await asyncio.sleep(arrives_at - self._loop.time())
            with suppress(OSError):  # what the target sent before it closed must still arrive
                await self._loop.sock_sendall(target, data)
        raise EOFError
