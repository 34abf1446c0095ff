"""Relays in front of the peer ports, which give each connection between members a delay and a bandwidth.

A member sends to another one through a single connection, so each pair has the bandwidth in each direction. Clients
connect directly. The relays are above TCP: they lose no packets, and have no slow start.
"""

import asyncio
import socket
import threading
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Iterator

from raftkv_jepsen.machines.cluster import Place
from raftkv_jepsen.machines.ports import PortReservations

PIECE_BYTES = 32 * 1024
QUEUE_S = 0.05  # A relay reads this far ahead of its bandwidth, like the queue of a router.


class FarLinks:
    """The places of three members, and the bytes that were sent to each peer address."""

    def __init__(self, round_trip_s: float, bits_per_second: float) -> None:
        self.places: list[Place] = []
        self.bytes_to: dict[str, int] = {}
        self._delay_s = round_trip_s / 2
        self._bytes_per_second = bits_per_second / 8

    @contextmanager
    def running(self) -> Iterator["FarLinks"]:
        with closing(PortReservations()) as ports, asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            servers = [runner.run(self._listen(ports)) for _ in range(3)]
            loop = runner.get_loop()
            thread = threading.Thread(target=loop.run_forever, name="far links", daemon=True)
            thread.start()
            try:
                yield self
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()
                for server in servers:
                    server.close()

    async def _listen(self, ports: PortReservations) -> asyncio.Server:
        client, front, behind = f"127.0.0.1:{ports.take()}", ports.take(), ports.take()
        address = f"127.0.0.1:{front}"
        self.places.append(Place(client, address, listen=client, listen_peer=f"127.0.0.1:{behind}"))
        self.bytes_to[address] = 0
        listener = socket.create_server(("127.0.0.1", front))
        # With the large segments and buffers of loopback, the sender would not notice the bandwidth for megabytes.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * PIECE_BYTES)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        return await asyncio.start_server(partial(self._relay, address, behind), sock=listener, limit=PIECE_BYTES)

    async def _relay(self, address: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            answers, target = await asyncio.open_connection("127.0.0.1", port)
            with closing(target):
                await asyncio.gather(self._carry(address, reader, target), self._carry(address, answers, writer))

    async def _carry(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def deliver(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        loop = asyncio.get_running_loop()
        free_at = 0.0
        with closing(writer), suppress(OSError):
            while data := await reader.read(PIECE_BYTES):
                self.bytes_to[address] += len(data)
                free_at = max(free_at, loop.time()) + len(data) / self._bytes_per_second
                loop.call_at(free_at + self._delay_s, deliver, data)
                await asyncio.sleep(free_at - QUEUE_S - loop.time())
            await asyncio.sleep(QUEUE_S + self._delay_s)
