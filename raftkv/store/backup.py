"""A backup file: a copy of the store's file, followed by a trailer with its checksum.

    the store's file, whole pages | magic (8 bytes) | size of the store's file (8) | SHA-256 of the store's file (32)

The trailer comes last, so a truncated file has none. LMDB ignores what follows its last page, so it can open the backup
as it is. A snapshot saved by an etcd client (raftkv/etcd/snapshots.py) differs in two ways: zeros before the trailer
pad the file to a multiple of 512 bytes, and the SHA-256 of everything follows the trailer.
"""

import contextlib
import hashlib
import os
import shutil
import struct
from dataclasses import dataclass
from typing import Any, BinaryIO, Final

from raftkv.errors import ConfigError, Corruption
from raftkv.private_files import private
from raftkv.store.keyspace import HEAD
from raftkv.store.lmdb_keyspace import LmdbKeyspace, sync_directory
from raftkv.store.meta import load_cluster, load_state
from raftkv.units import Index, Revision
from raftkv.wire.settings import Settings

MAGIC: Final = b"RKVBAK01"
_TRAILER: Final = struct.Struct(">8sQ32s")
TRAILER_BYTES: Final = _TRAILER.size
_SHA256_BYTES: Final = 32
_ALIGNMENT: Final = 512  # of a snapshot saved by an etcd client, without its final hash
_PIECE_BYTES: Final = 1 << 20
_MAP_BYTES: Final = 16 * 1024 * 1024  # LMDB raises it to the size of the file


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """The contents of a backup.

    `records`: records of keys (very long keys share one). `size_bytes`: the size of the store's file.
    """

    cluster_id: int
    cluster_name: str
    index: Index
    revision: Revision
    compact_revision: Revision
    records: int
    members: list[str]
    size_bytes: int
    sha256: str


def trailer(size_bytes: int, sha256: bytes) -> bytes:
    """The trailer for a store's file of this size and hash."""
    return _TRAILER.pack(MAGIC, size_bytes, sha256)


class BackupWriter:
    """Writes a backup to PATH.part and renames it when it is complete and durable."""

    def __init__(self, path: str) -> None:
        """Raises OSError, or ConfigError if the path exists."""
        if os.path.exists(path):
            raise ConfigError(f"{path} exists already: choose another name")
        self._path = path
        self._partial = f"{path}.part"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._partial)  # of an earlier attempt; it could be readable for others
        self._file: Any = open(self._partial, "xb", opener=private)  # noqa: SIM115 - closed by finish or abandon
        self._hash = hashlib.sha256()
        self._size_bytes = 0

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._hash.update(data)
        self._size_bytes += len(data)

    def finish(self) -> None:
        """Raises OSError."""
        self._file.write(trailer(self._size_bytes, self._hash.digest()))
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()
        os.rename(self._partial, self._path)
        sync_directory(os.path.dirname(os.path.abspath(self._path)))

    def abandon(self) -> None:
        self._file.close()
        os.unlink(self._partial)


def verify(path: str) -> tuple[int, str]:
    """Size and SHA-256 of the store's file in a backup. Raises Corruption, OSError."""
    with open(path, "rb") as file:
        total_bytes = os.fstat(file.fileno()).st_size
        end = _read_trailer(file, total_bytes)
        magic, size_bytes, stated = _TRAILER.unpack(end[:TRAILER_BYTES].rjust(TRAILER_BYTES, b"\0"))
        if magic != MAGIC:
            raise Corruption(f"{path} is not a raftkv backup, or is truncated")
        padding_bytes = total_bytes - len(end) - size_bytes
        file.seek(0)
        digest = hashlib.sha256()
        is_whole = (
            0 <= padding_bytes < _ALIGNMENT and _hash_bytes(digest, file, size_bytes) and stated == digest.digest()
        )
        if is_whole and len(end) > TRAILER_BYTES:
            whole = digest.copy()
            padding = file.read(padding_bytes)
            whole.update(padding + end[:TRAILER_BYTES])
            is_whole = not padding.strip(b"\0") and whole.digest() == end[TRAILER_BYTES:]
        elif padding_bytes:
            is_whole = False
    if not is_whole:
        raise Corruption(f"{path} is damaged: its checksum does not match")
    return size_bytes, digest.hexdigest()


def _read_trailer(file: BinaryIO, total_bytes: int) -> bytes:
    """The trailer, with the final hash if an etcd client has saved the file. Empty if there is none."""
    for end_bytes, fits in (
        (TRAILER_BYTES + _SHA256_BYTES, total_bytes % _ALIGNMENT == _SHA256_BYTES),
        (TRAILER_BYTES, True),
    ):
        if fits and total_bytes >= end_bytes:
            file.seek(total_bytes - end_bytes)
            end = file.read(end_bytes)
            if end.startswith(MAGIC):
                return end
    return b""


def _hash_bytes(digest: Any, file: BinaryIO, size_bytes: int) -> bool:
    """Hash the next `size_bytes` of the file. Returns False if the file is shorter."""
    while size_bytes > 0:
        piece = file.read(min(_PIECE_BYTES, size_bytes))
        if not piece:
            return False
        digest.update(piece)
        size_bytes -= len(piece)
    return True


def inspect(path: str) -> BackupInfo:
    """Verify a backup and describe its contents. Raises Corruption, OSError."""
    size_bytes, sha256 = verify(path)
    keyspace = LmdbKeyspace(path, _MAP_BYTES, read_only=True)
    try:
        state, cluster = load_state(keyspace), load_cluster(keyspace, Settings())
        return BackupInfo(
            cluster.cluster_id,
            cluster.cluster_name,
            state.applied_index,
            state.revision,
            state.compact_revision,
            keyspace.records(HEAD),
            sorted(member["name"] for member in cluster.members.values()),
            size_bytes,
            sha256,
        )
    finally:
        keyspace.close()


def extract(path: str, target: str) -> None:
    """Verify a backup and write its store file to `target`, durably. Raises Corruption, OSError."""
    size_bytes, _ = verify(path)
    with open(path, "rb") as source, open(target, "xb", opener=private) as file:
        shutil.copyfileobj(source, file, _PIECE_BYTES)
        file.truncate(size_bytes)
        file.flush()
        os.fsync(file.fileno())
    sync_directory(os.path.dirname(os.path.abspath(target)))
