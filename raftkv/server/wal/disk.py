"""The file system interface of the write-ahead log, and its real implementation.

All file access in raftkv.server.wal goes through `Disk` and `File`. The simulator can thus substitute a disk that loses
writes, tears them or fails (fakedisk.py). Both interfaces raise plain OSError; wal.py decides what an error means for
the log. Nothing here knows about frames, records or segments.
"""

import builtins
import os
from typing import Protocol, Sequence

from raftkv.server.support import system_calls


class File(Protocol):
    """One open file, readable and writable at any offset. All methods raise OSError."""

    def size(self) -> int:
        """Length in bytes."""
        ...

    def preallocate(self, size_bytes: int) -> None:
        """Make the file at least `size_bytes` long, with its blocks reserved; new bytes read as zeros."""
        ...

    def pread(self, size_bytes: int, offset: int) -> bytes:
        """Up to `size_bytes` from `offset`; fewer only at the end of the file."""
        ...

    def pwritev(self, buffers: Sequence[bytes], offset: int) -> int:
        """Write all of `buffers` in sequence at `offset`, and return the number of bytes written.

        After an error, any part of the data may have been written.
        """
        ...

    def fdatasync(self) -> None:
        """Return once all writes are durable. After an error, their state is unknown, even if a later sync succeeds."""
        ...

    def close(self) -> None: ...


class Disk(Protocol):
    """The file system operations that the log needs. All methods raise OSError."""

    @property
    def sector_bytes(self) -> int:
        """The size of an aligned block that is written atomically, even on power loss."""
        ...

    def list(self, directory: str) -> builtins.list[str]:
        """The names in `directory`, in arbitrary order."""
        ...

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. `create` makes a new empty file and replaces any existing one."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically. The rename is durable after `sync_directory`."""
        ...

    def unlink(self, path: str) -> None:
        """Delete a file. The deletion is durable after `sync_directory`."""
        ...

    def sync_directory(self, directory: str) -> None:
        """Make creations, renames and removals in `directory` durable."""
        ...

    def free_bytes(self, directory: str) -> int:
        """The free space, in bytes, that an unprivileged process may use on the file system of `directory`."""
        ...


class RealFile:
    """A file descriptor. Used by one thread at a time."""

    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def preallocate(self, size_bytes: int) -> None:
        system_calls.preallocate(self._descriptor, size_bytes)

    def pread(self, size_bytes: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, size_bytes, offset)
        if len(data) == size_bytes or not data:
            return data
        # One call reads at most 2 GiB, and network file systems may return short reads.
        pieces = [data]
        read = len(data)
        while read < size_bytes:
            piece = os.pread(self._descriptor, size_bytes - read, offset + read)
            if not piece:
                break
            pieces.append(piece)
            read += len(piece)
        return b"".join(pieces)

    def pwritev(self, buffers: Sequence[bytes], offset: int) -> int:
        total = sum(map(len, buffers))
        written = os.pwritev(self._descriptor, buffers, offset) if system_calls.HAS_PWRITEV else 0
        if written < total:
            rest = memoryview(b"".join(buffers))
            while written < total:
                written += os.pwrite(self._descriptor, rest[written:], offset + written)
        return total

    def fdatasync(self) -> None:
        system_calls.fdatasync(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


class RealDisk:
    """The machine's own file system.

    A directory is kept open after its first sync, so that later syncs work even if file descriptors have run out.
    """

    __slots__ = ("_directories",)

    sector_bytes = 512  # Some disks have sectors of 4096 bytes. One of those counts as 8 sectors here.

    def __init__(self) -> None:
        self._directories: dict[str, int] = {}

    def __del__(self) -> None:
        for descriptor in self._directories.values():
            os.close(descriptor)

    def list(self, directory: str) -> builtins.list[str]:
        return os.listdir(directory)

    def open(self, path: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_TRUNC
        return RealFile(os.open(path, flags, 0o600))

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, directory: str) -> None:
        descriptor = self._directories.get(directory)
        if descriptor is None:
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            self._directories[directory] = descriptor
        system_calls.fsync(descriptor)

    def free_bytes(self, directory: str) -> int:
        figures = os.statvfs(directory)
        return figures.f_bavail * figures.f_frsize
