"""What remains of a damaged log: all before the damage, and the mark that more was there.

The member may have acknowledged what is gone, and voted for what is not known. So before anything is cut, its file `vote`
says so (vote.py), in a term that the member has never taken part in. If it stops in between, the next start finds the
damage again, and continues.
"""

from os.path import join
from typing import Final

from raftkv.errors import Corruption
from raftkv.units import NO_NODE
from raftkv.wal import frame, vote
from raftkv.wal.disk import Disk
from raftkv.wal.frame import SegmentHeader, decode_records
from raftkv.wal.recovery import recover
from raftkv.wal.segment import NEWEST_NAME, parse_name
from raftkv.wal.vote import Vote

_ZEROS: Final = bytes(1024 * 1024)


def can_cut(disk: Disk, directory: str, damage: Corruption) -> bool:
    """Whether `damage` is about the log, and the last term and vote are known without it. Raises OSError."""
    return bool(damage.details.get("is_damage")) and vote.read(disk, directory) is not None


def cut(disk: Disk, directory: str) -> None:
    """Keep what comes before the damage, and mark the member as one that may lack entries. No process uses the log.

    There may be no log left: then a new one is made with the next start. Raises Corruption, OSError.
    """
    known = vote.read(disk, directory)
    assert known is not None, "without its last term and vote, a damaged member must not take part"
    term = known.term + 1
    file = disk.open(join(directory, vote.NAME))
    try:
        vote.write(file, Vote(term, NO_NODE, lacks_before=term))
    finally:
        file.close()
    if NEWEST_NAME in disk.list(directory):
        disk.unlink(join(directory, NEWEST_NAME))
    while _segments(disk, directory):
        try:
            _, tail = recover(disk, directory)
        except Corruption as damage:
            if not damage.details["is_damage"]:
                raise
            _cut_at(disk, directory, damage.details["file"], damage.details["offset"])
        else:
            tail.file.close()
            return


def is_cut(disk: Disk, directory: str) -> bool:
    """Whether the log was damaged, so that it may be missing altogether. Raises OSError."""
    known = vote.read(disk, directory)
    return known is not None and known.lacks_before > 0


def _cut_at(disk: Disk, directory: str, path: str, offset: int) -> None:
    """Delete the later segments, the newest first, so that none is missing in between. Then cut this one."""
    names = _segments(disk, directory)
    number = [join(directory, name) for name in names].index(path)
    kept = number + (offset > 0)
    for name in reversed(names[kept:]):
        disk.unlink(join(directory, name))
        disk.sync_directory(directory)
    if offset == 0:
        return
    file = disk.open(path)
    try:
        size_bytes = file.size()
        first = frame.decode(memoryview(file.pread(size_bytes, 0)), 0)
        header = next(decode_records(first.body)) if first is not None else None
        for start in range(offset, size_bytes, len(_ZEROS)):
            file.pwritev((_ZEROS[: size_bytes - start],), start)
        if isinstance(header, SegmentHeader):
            file.preallocate(header.size_bytes)  # it may have been cut short
        file.fdatasync()
    finally:
        file.close()


def _segments(disk: Disk, directory: str) -> list[str]:
    return sorted(name for name in disk.list(directory) if parse_name(name) is not None)
