"""Links between members with a bandwidth. As on TCP, a message waits behind the earlier ones to the same member."""

from collections import defaultdict, deque

from raftkv.server.raft.messages import AppendEntries, InstallSnapshot
from tests.sim.network import Network

LAN_BYTES_PER_S = 1e9 / 8
SEGMENT_S = 0.01  # The data of this time arrives in one event.
HEADER_BYTES = 60


def size_of(content):
    match content:
        case AppendEntries(entries=entries):
            return sum(len(entry.data) for entry in entries)
        case InstallSnapshot(data=data) | bytes(data):
            return len(data)
        case tuple():
            return sum(map(size_of, content))
    return 0


class ThinLinks(Network):
    """The connections of a member share its uplink, one at a time."""

    def __init__(self, world):
        super().__init__(world)
        self.bytes_per_s = defaultdict(lambda: LAN_BYTES_PER_S)
        self.burst_bytes = 0  # The size of each uplink's token bucket. What fits into it is sent at once.
        self._busy_until_us = defaultdict(int)
        self._queues = defaultdict(deque)

    def transmit(self, way, callback, arguments):
        queue, size_bytes = self._queues[way], size_of(arguments)
        if not queue and size_bytes < 1024 and self.bytes_per_s[way[0]] == LAN_BYTES_PER_S:
            super().transmit(way, callback, arguments)  # This only saves events.
            return
        queue.append((callback, arguments, HEADER_BYTES + size_bytes))
        if len(queue) == 1:
            self._send_segment(way, HEADER_BYTES + size_bytes)

    def _send_segment(self, way, left_bytes):
        source, world = way[0], self._world
        size_bytes = min(left_bytes, int(self.bytes_per_s[source] * SEGMENT_S))
        began_us = max(world.now_us, self._busy_until_us[source])
        self._busy_until_us[source] = began_us + int(1e6 * size_bytes / self.bytes_per_s[source])
        sent_us = self._busy_until_us[source] - int(1e6 * self.burst_bytes / self.bytes_per_s[source])
        world.push(max(world.now_us, sent_us), self._on_segment_sent, (way, left_bytes - size_bytes))

    def _on_segment_sent(self, way, left_bytes):
        (source, target), queue, machines = way, self._queues[way], self._world.machines
        if machines[source].process is None:
            queue.clear()
        elif left_bytes:
            super().transmit(way, machines[target].receive, ("on_peer_sending", (source,)))
            self._send_segment(way, left_bytes)
        else:
            callback, arguments, _ = queue.popleft()
            super().transmit(way, callback, arguments)
            if queue:
                self._send_segment(way, queue[0][-1])
