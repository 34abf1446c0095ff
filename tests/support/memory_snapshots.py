"""Snapshots of a MemoryKeyspace, without files: for the simulator and for tests of replica and store."""

import zlib
from collections.abc import Callable

from raftkv.server.raft.messages import SnapshotMeta
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.meta import load_cluster, load_state
from raftkv.server.store.snapshot import SnapshotFile, verify_bytes, verify_index
from raftkv.wire.settings import Settings


class SnapshotBytesReader:
    """Reads the dump of a memory keyspace. Implements replica.ports.SnapshotReader."""

    def __init__(self, data: bytes, meta: SnapshotMeta) -> None:
        self.meta = meta
        self._data = data

    def read(self, offset: int, size_max: int) -> bytes:
        return self._data[offset : offset + size_max]

    def fetch(self, offset: int, size_max: int, deliver: Callable[[bytes], None]) -> None:
        deliver(self.read(offset, size_max))

    def close(self) -> None:
        self._data = b""


class SnapshotBytesReceiver:
    """SnapshotReceiver in memory."""

    def __init__(self, meta: SnapshotMeta) -> None:
        self.meta = meta
        self._data = bytearray()

    def write(self, offset: int, data: bytes) -> int:
        if offset == len(self._data) and offset + len(data) <= self.meta.size_bytes:
            self._data += data
        return len(self._data)

    def finish(self) -> MemoryKeyspace:
        """Verify the received bytes and return the keyspace. Raises Corruption."""
        data = bytes(self._data)
        verify_bytes(self.meta, len(data), zlib.crc32(data))
        keyspace = MemoryKeyspace(data)
        verify_index(self.meta, load_state(keyspace))
        return keyspace

    def discard(self) -> None:
        self._data.clear()


def dump_memory(keyspace: MemoryKeyspace) -> tuple[bytes, SnapshotFile]:
    """The snapshot of a memory keyspace as bytes, and its description (without a path)."""
    data = keyspace.dump()
    copied = MemoryKeyspace(data)
    state = load_state(copied)
    configuration = load_cluster(copied, Settings()).configuration
    made = SnapshotFile("", state.applied_index, state.applied_term, len(data), zlib.crc32(data), configuration)
    return data, made
