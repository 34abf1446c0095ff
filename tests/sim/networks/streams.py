"""TCP connections in virtual time, with a delay, a bandwidth that all of them share, and a send buffer."""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Any, Callable

from tests.sim.world import World

SEGMENT_S = 0.03  # The data of this time is delivered in one event.
READ_BYTES_MAX = 64 * 1024
HIGH_WATER_BYTES = 64 * 1024


@dataclass
class Link:
    """One direction of the client's link."""

    world: World
    delay_us: int
    bytes_per_s: float
    send_buffer_bytes: int
    busy_until_us: int = 0
    delivered_bytes: int = 0


class Stream(asyncio.Transport):
    """One end of a connection. Once `is_dropped` has returned True for a segment, both directions stay silent."""

    peer: "Stream"

    def __init__(self, link: Link, is_dropped: Callable[[], bool]) -> None:
        super().__init__({"peername": ("192.0.2.1", 1)})
        self.protocol = asyncio.Protocol()
        self._link = link
        self._world = link.world
        self._is_dropped = is_dropped
        self._unsent = bytearray()
        self._high_water_bytes = HIGH_WATER_BYTES
        self._is_sending = self._is_paused = self._is_closed = self.is_silent = False
        self._unread: deque[bytes] = deque()
        self._is_reading = True

    def attach(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol
        protocol.connection_made(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = HIGH_WATER_BYTES if high is None else high

    def get_write_buffer_size(self) -> int:
        return max(0, -self.room_bytes)

    @property
    def room_bytes(self) -> int:
        """The free space in the kernel's send buffer."""
        return self._link.send_buffer_bytes - len(self._unsent)

    def is_closing(self) -> bool:
        return self._is_closed

    def pause_reading(self) -> None:
        """What is on its way still arrives, as in the kernel's receive buffer. The peer then sends no more."""
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._world.after(0, self._read, ())
        self._world.after(0, self.peer._send_if_idle, ())

    def write(self, data: Any) -> None:
        if self._is_closed:
            return
        self._unsent += data
        self._send_if_idle()
        if not self._is_paused and self.get_write_buffer_size() > self._high_water_bytes:
            self._is_paused = True
            self.protocol.pause_writing()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._unsent.clear()
            self._world.after(0, self.protocol.connection_lost, (None,))
            if self._passes():
                sent_us = max(self._world.now_us, self._link.busy_until_us)
                self._world.push(sent_us + self._link.delay_us, self.peer.close)

    abort = reset = close

    def _passes(self) -> bool:
        self.is_silent = self.peer.is_silent = self.is_silent or self._is_dropped()
        return not self.is_silent

    def _send_if_idle(self) -> None:
        if not self._is_sending:
            self._send_segment()

    def _send_segment(self) -> None:
        link, world = self._link, self._world
        self._is_sending = bool(self._unsent) and self.peer._is_reading and self._passes()
        if not self._is_sending:
            return
        segment = bytes(self._unsent[: min(READ_BYTES_MAX, int(link.bytes_per_s * SEGMENT_S))])
        del self._unsent[: len(segment)]
        link.busy_until_us = max(world.now_us, link.busy_until_us) + int(1e6 * len(segment) / link.bytes_per_s)
        world.push(link.busy_until_us, self._send_segment)
        world.push(link.busy_until_us + link.delay_us, self._deliver, (segment,))
        if self._is_paused and self.get_write_buffer_size() <= self._high_water_bytes // 4:
            self._is_paused = False
            self.protocol.resume_writing()

    def _deliver(self, segment: bytes) -> None:
        if not self.peer.is_closing():
            self._link.delivered_bytes += len(segment)
            self.peer._unread.append(segment)
            self.peer._read()

    def _read(self) -> None:
        while self._unread and self._is_reading and not self._is_closed:
            self.protocol.data_received(self._unread.popleft())
