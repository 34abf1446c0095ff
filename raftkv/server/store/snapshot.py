"""Snapshots of the store: writing, sending, receiving and installing them (Raft dissertation, chapter 5).

A snapshot is a compacted copy of the committed store in one file. Its applied index and term are read from the copy,
because the store itself may have advanced meanwhile. A received snapshot replaces the store's file with one rename, so
the path always leads to a complete store, the old one or the new one.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from raftkv.common.units import Index, Revision, Term
from raftkv.errors import Corruption
from raftkv.server.raft.messages import SnapshotMeta
from raftkv.server.store.keyspace.keyspace import Keyspace
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace, disk_error, open_keyspace
from raftkv.server.store.keyspace.lock_file import LOCK_SUFFIX, remove_lock_file
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.keyspace.page_sums import remove_sums
from raftkv.server.store.meta import StoredState, load_cluster, load_state
from raftkv.server.support import system_calls
from raftkv.server.support.checksums import crc32
from raftkv.wire.settings import Settings

_PIECE_BYTES: Final = 1024 * 1024
# The initial size of the memory map for opening a store file. It may be small, because LMDB enlarges the map to the
# size of the file.
_COPY_MAP_BYTES: Final = 16 * 1024 * 1024


@dataclass(slots=True)
class SnapshotFile:
    """A finished snapshot. `configuration` is the data of the last ENTRY_CONFIGURATION up to `index`."""

    path: str
    index: Index
    term: Term
    size_bytes: int
    checksum: int  # CRC-32 (zlib) of the whole file
    configuration: bytes
    revision: Revision = 0


def write(source: str | Keyspace, target_path: str) -> SnapshotFile:
    """Copy the committed state of an open keyspace, or of the store file at a path, to a new file.

    Slow: call it in a thread. Raises NoSpace, DiskFailure, Corruption, or OSError if the keyspace was closed meanwhile.
    """
    if isinstance(source, str):
        keyspace = open_keyspace(source)
        if keyspace is None:
            closed = LmdbKeyspace(source, _COPY_MAP_BYTES)
            try:
                return write(closed, target_path)
            finally:
                closed.close()
        source = keyspace
    Path(target_path).unlink(missing_ok=True)  # A crash may have left this file behind.
    try:
        source.copy(target_path)
        state, configuration = _read_state(source, target_path)
        size_bytes, checksum = _size_and_checksum(target_path)
    except BaseException:
        Path(target_path).unlink(missing_ok=True)
        raise
    return SnapshotFile(
        target_path, state.applied_index, state.applied_term, size_bytes, checksum, configuration, state.revision
    )


class SnapshotFileReader:
    """Reads a finished snapshot while it is sent. The file is kept open, so it may be unlinked meanwhile."""

    def __init__(self, path: str, meta: SnapshotMeta) -> None:
        self.meta = meta
        self._path = path
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read(self, offset: int, size_max: int) -> bytes:
        """Up to `size_max` bytes at `offset`. Empty past the end. Raises DiskFailure."""
        assert offset >= 0, "an offset is not negative"
        assert size_max > 0, "a chunk has at least one byte"
        try:
            return os.pread(self._file, size_max, offset)
        except OSError as error:
            raise disk_error(error, self._path) from error

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


def part_name(meta: SnapshotMeta) -> str:
    """The file name of a snapshot that is being received."""
    return f"incoming-{meta.index}-{meta.snapshot_id:x}"


class SnapshotReceiver:
    """Writes the chunks of one snapshot to a file in `directory`.

    A chunk at an unexpected offset is ignored; the leader sends it again. If an earlier process has received a part of
    the same snapshot, the receiver continues after it. That part may not have been synced, so `finish` computes the
    checksum from the file.
    """

    def __init__(self, directory: str, meta: SnapshotMeta) -> None:
        self.meta = meta
        self.path = os.path.join(directory, part_name(meta))
        # The CRC of the chunks received so far. It is None if an earlier process wrote a part of the file.
        self._checksum: int | None = 0
        try:
            self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            self._next_offset = os.fstat(self._file).st_size
            if self._next_offset > meta.size_bytes:
                os.ftruncate(self._file, 0)
                self._next_offset = 0
        except OSError as error:
            raise disk_error(error, self.path) from error
        if self._next_offset:
            self._checksum = None

    @property
    def next_offset(self) -> int:
        """The number of bytes received so far."""
        return self._next_offset

    def write(self, offset: int, data: bytes) -> int:
        """Write a chunk. Returns the next expected offset. Raises NoSpace or DiskFailure."""
        assert self._file >= 0, "the snapshot is being received"
        if offset != self._next_offset or offset + len(data) > self.meta.size_bytes:
            return self._next_offset
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(self._file, data[written:], offset + written)
        except OSError as error:
            raise disk_error(error, self.path) from error
        if self._checksum is not None:
            self._checksum = crc32(data, self._checksum)
        self._next_offset += len(data)
        return self._next_offset

    def finish(self) -> str:
        """Verify size, checksum and index, make the file durable, and return its path. Slow: call it in a thread.

        Raises Corruption if the file does not match the announced metadata (the file is deleted then), NoSpace or
        DiskFailure.
        """
        assert self._file >= 0, "the snapshot is being received"
        try:
            checksum = self._checksum if self._checksum is not None else _size_and_checksum(self.path)[1]
            verify_bytes(self.meta, self._next_offset, checksum)
            system_calls.fsync(self._file)
            os.close(self._file)
            self._file = -1
            copied = LmdbKeyspace(self.path, _COPY_MAP_BYTES, read_only=True)
            try:
                verify_index(self.meta, load_state(copied))
            finally:
                copied.close()
        except OSError as error:
            raise disk_error(error, self.path) from error
        except Corruption:
            self.discard()
            raise
        return self.path

    def discard(self) -> None:
        """Close and delete the file."""
        self.close()
        Path(self.path).unlink(missing_ok=True)

    def close(self) -> None:
        """Close the partly received file but keep it, so that the transfer can resume after a restart."""
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


class InstallDisk(Protocol):
    """The disk operations that install a snapshot. Tests simulate a crash between any two of them."""

    def sync_file(self, path: str) -> None: ...

    def rename(self, source: str, target: str) -> None: ...

    def sync_directory(self, path: str) -> None: ...


class _OsDisk:
    """The real disk operations. Raises OSError.

    The directory is opened in advance, so that nothing after the rename can fail for lack of a file descriptor.
    """

    def __init__(self, directory: str) -> None:
        self._directory = os.open(directory or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def __del__(self) -> None:
        if hasattr(self, "_directory"):
            os.close(self._directory)

    def sync_file(self, path: str) -> None:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            system_calls.fsync(file)
        finally:
            os.close(file)

    def rename(self, source: str, target: str) -> None:
        os.rename(source, target)

    def sync_directory(self, path: str) -> None:
        system_calls.fsync(self._directory)


def install(received_path: str, store_path: str, disk: InstallDisk | None = None) -> None:
    """Replace the store's file with a received snapshot. The store must be closed, and opened again afterwards.

    One rename switches from the old store to the new one, which was synced before. Raises NoSpace, with nothing
    changed, or DiskFailure.
    """
    assert open_keyspace(store_path) is None, "the store is closed before it is replaced"
    try:
        disk = disk if disk is not None else _OsDisk(os.path.dirname(store_path))
        disk.sync_file(received_path)
        # The old lock file must not be used with the new store. It is removed before the rename as well as after it, in
        # case the process crashes right after the rename.
        remove_lock_file(store_path)
        remove_sums(store_path)
        disk.rename(received_path, store_path)
        remove_lock_file(store_path)
        disk.sync_directory(os.path.dirname(store_path))
    except OSError as error:
        raise disk_error(error, store_path) from error


def replace(copy: LmdbKeyspace, store_path: str, disk: InstallDisk | None = None) -> None:
    """Rename an open, durable copy of the store to the store's path, which switches the stores atomically.

    The old store's file is unlinked, but stays open and usable. After an error, `copy.path` shows whether the rename
    has happened. LMDB's lock file is renamed too, because other processes that open the store must share it. Raises
    NoSpace or DiskFailure.
    """
    copy_path = copy.path
    try:
        disk = disk if disk is not None else _OsDisk(os.path.dirname(store_path))
        disk.rename(copy_path, store_path)
        copy.take_path(store_path)
        remove_lock_file(store_path)
        disk.rename(copy_path + LOCK_SUFFIX, store_path + LOCK_SUFFIX)
        disk.sync_directory(os.path.dirname(store_path))
    except OSError as error:
        raise disk_error(error, store_path) from error


def _read_state(source: Keyspace, path: str) -> tuple[StoredState, bytes]:
    copied: Keyspace
    if isinstance(source, MemoryKeyspace):
        with open(path, "rb") as file:
            copied = MemoryKeyspace(file.read())
    else:
        copied = LmdbKeyspace(path, _COPY_MAP_BYTES, read_only=True)
    try:
        return load_state(copied), load_cluster(copied, Settings()).configuration
    finally:
        copied.close()


def _size_and_checksum(path: str) -> tuple[int, int]:
    size_bytes = checksum = 0
    with open(path, "rb") as file:
        while piece := file.read(_PIECE_BYTES):
            size_bytes += len(piece)
            checksum = crc32(piece, checksum)
    return size_bytes, checksum


def verify_bytes(meta: SnapshotMeta, size_bytes: int, checksum: int) -> None:
    if size_bytes != meta.size_bytes:
        raise Corruption(
            f"the snapshot of index {meta.index} has {size_bytes} bytes, but {meta.size_bytes} were announced"
        )
    if checksum != meta.checksum:
        raise Corruption(
            f"the snapshot of index {meta.index} has checksum {checksum:08x}, but {meta.checksum:08x} was announced"
        )


def verify_index(meta: SnapshotMeta, state: StoredState) -> None:
    if (state.applied_index, state.applied_term) != (meta.index, meta.term):
        raise Corruption(
            f"the snapshot contains index {state.applied_index} of term {state.applied_term},"
            f" but index {meta.index} of term {meta.term} was announced"
        )
