"""Backups as etcd's snapshot stream."""

import hashlib

import pytest

from raftkv.server.protocols.etcd.translate.snapshots import BLOB_BYTES, SnapshotStream


@pytest.mark.parametrize("size_bytes", [4096, 100_000, BLOB_BYTES * 3, 4096 * 9 - 48])
def test_a_snapshot_ends_with_its_hash_at_the_place_where_clients_look(size_bytes: int) -> None:
    data = bytes(range(256)) * (size_bytes // 256) + b"x" * (size_bytes % 256)
    stream = SnapshotStream(size_bytes, 48, lambda size, sha256: b"T" * 8 + size.to_bytes(8, "big") + sha256)
    messages = [*stream.feed(data[:5000]), *stream.feed(data[5000:]), *stream.finish()]
    whole = b"".join(message.blob for message in messages)
    assert len(whole) % 512 == 32
    assert whole[-32:] == hashlib.sha256(whole[:-32]).digest() == messages[-1].blob
    assert whole[-80:-32] == b"T" * 8 + size_bytes.to_bytes(8, "big") + hashlib.sha256(data).digest()
    assert whole.startswith(data)
    left = len(whole) - 32
    for message in messages[:-1]:
        left -= len(message.blob)
        assert message.remaining_bytes == left
        assert 0 < len(message.blob) <= BLOB_BYTES
    assert left == messages[-1].remaining_bytes == 0
