"""How version 0.1.0 treats a log directory, for worlds in which a member is rolled back.

The frames are the same, so the member runs today's code. But it sees only the files that 0.1.0 knows, deletes all
`.tmp` files, stops at a missing segment, and takes a bad last frame for a torn one. tests/upgrade does the same with
the real program.
"""

from itertools import pairwise
from os.path import basename, join

from raftkv.errors import Corruption
from raftkv.server.wal import frame
from raftkv.server.wal.segment import NEWEST_NAME, NEXT_NAME, PROBE_NAME, parse_name
from tests.support.fakedisk import FakeDisk


def disk_of_old_version(disk: FakeDisk, directory: str) -> "OldDisk":
    """Does what the start of that version does. Raises Corruption."""
    for name in disk.list(directory):
        if name.endswith(".tmp"):
            disk.unlink(join(directory, name))
    disk.sync_directory(directory)
    names = sorted(name for name in disk.list(directory) if parse_name(name))
    if any(parse_name(before)[0] + 1 != parse_name(name)[0] for before, name in pairwise(names)):
        raise Corruption("a segment is missing")
    if names:
        _cut_bad_last_frame(disk, join(directory, names[-1]))
    return OldDisk(disk)


def _cut_bad_last_frame(disk: FakeDisk, path: str) -> None:
    data, offset, batch = disk.contents(path), 0, 0
    while (found := frame.decode(memoryview(data), offset)) is not None:
        offset, batch = found.end, found.batch
    used_until = frame.used_until(data, offset)
    if 0 < offset < used_until and frame.find_later(data, offset + frame.ALIGNMENT, batch + 2) is None:
        disk.open(path).pwritev((bytes(used_until - offset),), offset)


class OldDisk:
    """Files that the old version does not know are neither read nor written: they go to a disk that is thrown away."""

    def __init__(self, disk: FakeDisk) -> None:
        self._disk, self._nowhere = disk, FakeDisk()

    def list(self, directory):
        return [name for name in self._disk.list(directory) if _is_known(name)] + self._nowhere.list(directory)

    def open(self, path, *, create=False):
        return (self._disk if _is_known(basename(path)) else self._nowhere).open(path, create=create)

    def __getattr__(self, name):
        return getattr(self._disk, name)


def _is_known(name: str) -> bool:
    return name in (NEWEST_NAME, NEXT_NAME, PROBE_NAME) or parse_name(name) is not None
