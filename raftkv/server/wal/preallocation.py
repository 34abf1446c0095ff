"""Preallocates the next segment's file, so that a segment switch does not wait and a full disk is noticed early.

Its blocks are reserved and read as zeros. It has a temporary name until its first frame is durable (segment.py). After
a crash it is deleted.
"""

import errno
import os
from os.path import join
from typing import Final

from raftkv.server.wal.disk import Disk, File
from raftkv.server.wal.segment import NEXT_NAME, PROBE_NAME

_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
# After a failure to create a file, only one in this many calls of `could_prepare` tries again. That method is called
# twice a second.
_PROBE_EVERY: Final = 10


def is_full(error: OSError) -> bool:
    """Whether the error is a temporary lack of space, quota, descriptors or memory. Any other means a broken disk."""
    return error.errno in _FULL


class NextSegment:
    """Holds at most one preallocated file. While the disk has no room, `file` is None and `refusal` says why."""

    __slots__ = ("_directory", "_disk", "_free_bytes_refused", "_questions", "file", "path", "refusal", "size_bytes")

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._free_bytes_refused = -1
        self._questions = 0  # Counts calls of `could_prepare` after a failure, to space out its test files.
        self.path = join(directory, NEXT_NAME)
        self.refusal = ""
        self.file: File | None = None
        self.size_bytes = 0

    def prepare(self, size_bytes: int) -> None:
        """Preallocate a file of at least `size_bytes` if the disk has room. Raises OSError if the disk is broken."""
        assert size_bytes > 0, "a segment holds something"
        if self.size_bytes >= size_bytes:
            return
        self.close()
        free_bytes = self._free_bytes()
        if free_bytes < size_bytes:
            self._free_bytes_refused, self.refusal = free_bytes, f"{free_bytes} bytes are free"
            return
        try:
            self.file, self.size_bytes = self._make(self.path, size_bytes), size_bytes
        except OSError as error:
            if not is_full(error):
                raise
            self._free_bytes_refused, self.refusal = free_bytes, os.strerror(error.errno or 0)
        else:
            self._free_bytes_refused, self.refusal = -1, ""

    def _make(self, path: str, size_bytes: int) -> File:
        file = self._disk.open(path, create=True)
        try:
            file.preallocate(size_bytes)
        except OSError:
            file.close()
            self._disk.unlink(path)
            raise
        return file

    def could_prepare(self, size_bytes: int) -> bool:
        """Whether the next segment's file exists, or could probably be created now. Any thread may call this."""
        if self.file is not None:
            return True
        free_bytes = self._free_bytes()
        if free_bytes < size_bytes or free_bytes > self._free_bytes_refused:
            return free_bytes >= size_bytes
        # Creating a file can fail although the file system has room, because of a quota or the limit on open files.
        # Only another attempt shows whether that has changed. The log makes no attempt while the member refuses writes,
        # so this method creates a test file now and then.
        self._questions += 1
        if self._questions % _PROBE_EVERY:
            return False
        path = join(self._directory, PROBE_NAME)
        try:
            self._make(path, size_bytes).close()
            self._disk.unlink(path)
        except OSError:
            return False
        self._free_bytes_refused = -1
        return True

    def release(self) -> None:
        """Give up the preallocated file without closing it. The log now uses it as a segment."""
        assert self.file is not None, "there is a file to release"
        self.file, self.size_bytes = None, 0

    def close(self) -> None:
        if self.file is not None:
            self.file.close()
            self.file, self.size_bytes = None, 0

    def _free_bytes(self) -> int:
        try:
            return self._disk.free_bytes(self._directory)
        except OSError:
            return 0
