"""A round-robin TCP balancer with the delay and the rate of a slow link. With one target it is a tunnel."""

import asyncio
import itertools
import threading
from contextlib import suppress

SEGMENT_BYTES = 4096


class Balancer:
    """Serves at `address` during its `with` block. Like ssh, it takes all data at once, however slow its link is.

    `sent_bytes` and `received_bytes` count what the clients have sent, and what the targets have answered.
    """

    def __init__(self, targets, *, round_trip_s=0.0, bytes_per_s=float("inf")):
        self._targets = itertools.cycle(targets)
        self._round_trip_s, self._bytes_per_s = round_trip_s, bytes_per_s
        self._ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)
        self._writers = []
        self.connections = self.sent_bytes = self.received_bytes = 0

    def __enter__(self):
        self._thread.start()
        assert self._ready.wait(60)
        return self

    def __exit__(self, *exception):
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(60)

    async def _serve(self):
        self._loop, self._stop = asyncio.get_running_loop(), asyncio.Event()
        server = await asyncio.start_server(self._connect, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        self._ready.set()
        await self._stop.wait()
        server.close()
        for writer in self._writers:
            writer.transport.abort()

    async def _connect(self, reader, writer):
        self.connections += 1
        self._writers.append(writer)
        host, _, port = next(self._targets).rpartition(":")
        with suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(self._round_trip_s)  # the handshake of TCP
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            self._writers.append(far_writer)
            try:
                await asyncio.gather(self._carry(reader, far_writer, True), self._carry(far_reader, writer, False))
            finally:
                far_writer.close()
        writer.close()

    async def _carry(self, reader, writer, is_upload):
        segments, free_at = asyncio.Queue(), 0.0
        delivery = asyncio.create_task(self._deliver(segments, writer))
        with suppress(OSError):
            while data := await reader.read(SEGMENT_BYTES):
                self.sent_bytes += len(data) * is_upload
                self.received_bytes += len(data) * (not is_upload)
                free_at = max(free_at, self._loop.time()) + len(data) / self._bytes_per_s
                segments.put_nowait((free_at + self._round_trip_s / 2, data))
        segments.put_nowait(None)
        await delivery

    async def _deliver(self, segments, writer):
        while segment := await segments.get():
            arrives_at, data = segment
            await asyncio.sleep(arrives_at - self._loop.time())
            if writer.is_closing():
                break
            writer.write(data)
        writer.close()
