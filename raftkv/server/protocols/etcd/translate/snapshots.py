"""Sends a raftkv backup as etcd's snapshot stream: the store's file, padding, trailer and hash, split into messages.

Clients of etcd write the data to a file and check two things: the last 32 bytes are the SHA-256 of everything before
them, and the length modulo 512 is 32. store/backup.py accepts a file of this form as a backup.
"""

import hashlib
from typing import Callable, Final, Iterator

from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.versions import STORAGE_VERSION

BLOB_BYTES: Final = 32 * 1024
ALIGNMENT: Final = 512


class SnapshotStream:
    """Makes the messages of one snapshot stream.

    `trailer(size, sha256)` returns the bytes that a backup appends to a store file with that size and hash.
    """

    def __init__(self, size_bytes: int, trailer_bytes: int, trailer: Callable[[int, bytes], bytes]) -> None:
        self._size_bytes = size_bytes
        self._trailer = trailer
        self._padding_bytes = -(size_bytes + trailer_bytes) % ALIGNMENT
        self._left_bytes = size_bytes + self._padding_bytes + trailer_bytes
        self._hash = hashlib.sha256()

    def feed(self, data: bytes) -> Iterator[rpc.SnapshotResponse]:
        """Hash the next bytes of the store's file, and split them into messages of the snapshot stream."""
        self._hash.update(data)
        return self._cut(data)

    def finish(self) -> Iterator[rpc.SnapshotResponse]:
        """The last messages, after the whole file was fed: padding, trailer, and the hash of everything."""
        end = bytes(self._padding_bytes) + self._trailer(self._size_bytes, self._hash.digest())
        self._hash.update(end)
        yield from self._cut(end)
        assert not self._left_bytes, "the stream has the announced length"
        yield rpc.SnapshotResponse(blob=self._hash.digest(), version=STORAGE_VERSION)

    def _cut(self, data: bytes) -> Iterator[rpc.SnapshotResponse]:
        for start in range(0, len(data), BLOB_BYTES):
            blob = data[start : start + BLOB_BYTES]
            self._left_bytes -= len(blob)
            yield rpc.SnapshotResponse(remaining_bytes=self._left_bytes, blob=blob, version=STORAGE_VERSION)
