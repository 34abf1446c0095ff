"""A backup file: a copy of the store's file, followed by a trailer with its checksum.

    the store's file, whole pages | magic (8 bytes) | size of the store's file (8) | SHA-256 of the store's file (32)

The trailer comes last, so a truncated file has none. LMDB ignores what follows its last page, so it can open the backup
as it is. A snapshot saved by an etcd client (raftkv/server/protocols/etcd/translate/snapshots.py) differs in two ways:
zeros before the trailer pad the file to a multiple of 512 bytes, and the SHA-256 of everything follows the trailer.

Up to version 0.3.0, the client's `backup()` wrote no trailer. Such a file is accepted if it has exactly the pages that
it announces, and all of them can be read.
"""

import contextlib
import fcntl
import hashlib
import os
import shutil
from dataclasses import dataclass
from typing import Any, BinaryIO, Final

from raftkv.common.units import Index, Revision
from raftkv.errors import ConfigError, Corruption
from raftkv.server.store.keyspace.keyspace import HEAD
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, check_whole, sync_directory
from raftkv.server.store.keyspace.lmdb_pages import META_BYTES, read_meta
from raftkv.server.store.meta import Predecessor, load_cluster, load_predecessors, load_state
from raftkv.server.support import system_calls
from raftkv.server.support.private_files import private
from raftkv.wire.backup import MAGIC, TRAILER, TRAILER_BYTES
from raftkv.wire.settings import Settings

PART_SUFFIX: Final = ".part"
_SHA256_BYTES: Final = 32
_ALIGNMENT: Final = 512  # An etcd client's snapshot, without its final hash, is a multiple of this size.
_PIECE_BYTES: Final = 1 << 20
_MAP_BYTES: Final = 16 * 1024 * 1024  # The size of LMDB's memory map. LMDB enlarges it if the backup is larger.
# The offset and the magic bytes that identify the files of each archiver.
_PACKERS: Final = {
    "zip": (0, b"PK\3\4"),
    "gzip": (0, b"\x1f\x8b"),
    "bzip2": (0, b"BZh"),
    "xz": (0, b"\xfd7zXZ\0"),
    "zstd": (0, b"\x28\xb5\x2f\xfd"),
    "tar": (257, b"ustar"),
}


@dataclass(frozen=True, slots=True)
class BackupInfo:
    """The contents of a backup.

    `records`: the number of key records (very long keys can share one). `size_bytes`: the size of the store's file.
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
    has_checksum: bool
    predecessors: list[Predecessor]


class BackupWriter:
    """Writes a backup to PATH.part and renames it when it is complete and durable. It never replaces a file.

    PATH.part is locked meanwhile, so that no other process mistakes it for the leftover of a killed attempt.
    """

    def __init__(self, path: str) -> None:
        """Raises OSError, or ConfigError if the path exists or is being written."""
        self._path = path
        self._partial = path + PART_SUFFIX
        self._check_free()
        # An old partial file is deleted instead of reused, because other users might be able to read it.
        if not delete_abandoned(self._partial):
            raise ConfigError(f"another process is saving {path}: choose another name")
        self._file: Any = open(self._partial, "xb", opener=private)  # noqa: SIM115 - closed by finish or abandon
        _try_lock(self._file)

    def write(self, data: bytes) -> None:
        self._file.write(data)

    def restart(self) -> None:
        """Discard what was written."""
        self._file.seek(0)
        self._file.truncate()

    def finish(self) -> None:
        """Sync the backup and rename it to its final path.

        Raises OSError, or ConfigError if that path exists by now.
        """
        self._file.flush()
        system_calls.fsync(self._file.fileno())
        self._check_free()
        os.rename(self._partial, self._path)
        self._file.close()  # Closing releases the lock, so it must follow the rename.
        sync_directory(os.path.dirname(os.path.abspath(self._path)))

    def abandon(self) -> None:
        """Delete the partial file, unless `finish` has completed the backup."""
        if self._file.closed:
            return
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._partial)
        with contextlib.suppress(OSError):  # On a full disk, `close` raises because it cannot flush the buffer.
            self._file.close()

    def _check_free(self) -> None:
        if os.path.lexists(self._path):
            raise ConfigError(f"{self._path} exists already: choose another name")


def delete_abandoned(partial: str) -> bool:
    """Delete the partial file (PATH.part) of an unfinished backup, if there is one.

    Returns False if it stays, because a process still writes it. Raises OSError.
    """
    with contextlib.suppress(FileNotFoundError):
        # Another user's file cannot be opened, but the owner of the directory may still delete it.
        with contextlib.suppress(PermissionError), open(partial, "r+b") as file:
            if not _try_lock(file):
                return False
        os.unlink(partial)
    return True


def _try_lock(file: BinaryIO) -> bool:
    """Returns False if another process holds the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        pass  # The file system does not support locks. The backup proceeds without one.
    return True


def verify(path: str) -> tuple[int, str]:
    """Size and SHA-256 of the store's file in a backup. Raises Corruption and OSError."""
    with open(path, "rb") as file:
        total_bytes = os.fstat(file.fileno()).st_size
        end = _read_trailer(file, total_bytes)
        magic, size_bytes, stated = TRAILER.unpack(end[:TRAILER_BYTES].rjust(TRAILER_BYTES, b"\0"))
        if magic != MAGIC:
            if not _is_store_file(file, total_bytes):
                if packer := _packer_of(file):
                    raise Corruption(f"{path} is packed with {packer}: unpack it first")
                raise Corruption(f"{path} is not a raftkv backup, or is truncated; it is no snapshot of etcd either")
            try:
                check_whole(path, _MAP_BYTES)
            except Corruption:
                raise Corruption(f"{path} is damaged: not all of its pages can be read") from None
            file.seek(0)
            return total_bytes, hashlib.file_digest(file, "sha256").hexdigest()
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


def _packer_of(file: BinaryIO) -> str:
    """The archiver or compressor that produced the file, or "". For example, k3s and RKE2 can zip etcd snapshots."""
    start = os.pread(file.fileno(), _ALIGNMENT, 0)
    return next((name for name, (offset, magic) in _PACKERS.items() if start.startswith(magic, offset)), "")


def _is_store_file(file: BinaryIO, total_bytes: int) -> bool:
    """Whether the file is a complete, compacted copy of a store.

    In such a copy, the second of LMDB's two meta pages gives the number of pages.
    """
    first = read_meta(os.pread(file.fileno(), META_BYTES, 0))
    second = first and read_meta(os.pread(file.fileno(), META_BYTES, first.page_bytes))
    return second is not None and total_bytes == (second.last_page + 1) * second.page_bytes


def _read_trailer(file: BinaryIO, total_bytes: int) -> bytes:
    """The backup's trailer, plus the SHA-256 that follows it in a file saved by an etcd client.

    Empty if it has none.
    """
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
    """Verify a backup and describe its contents. Raises the same errors as `verify`."""
    size_bytes, sha256 = verify(path)
    keyspace = LmdbKeyspace(path, _MAP_BYTES, read_only=True)
    try:
        state, cluster = load_state(keyspace), load_cluster(keyspace, Settings())
        if not state.applied_index:  # Versions up to 0.3.0 could save an empty store.
            raise Corruption(f"{path} is empty: it was saved from a member that had no store. Use another backup")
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
            has_checksum=size_bytes < os.path.getsize(path),
            predecessors=load_predecessors(keyspace),
        )
    finally:
        keyspace.close()


def extract(path: str, target: str) -> None:
    """Verify a backup and write its store file to `target`, durably. Raises the same errors as `verify`."""
    size_bytes, _ = verify(path)
    with open(path, "rb") as source, open(target, "xb", opener=private) as file:
        shutil.copyfileobj(source, file, _PIECE_BYTES)
        file.truncate(size_bytes)
        file.flush()
        system_calls.fsync(file.fileno())
    sync_directory(os.path.dirname(os.path.abspath(target)))
