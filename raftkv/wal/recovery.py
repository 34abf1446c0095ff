"""Recovery: read a directory of segments, cut a torn tail, and make sure that what was read is really on the disk.

What a process reads after a crash of the process may only be in the page cache, and after a failed fsync the cache calls
clean what never reached the disk. So the last frame, the only one whose sync may not have returned, is written again from
what was read, together with the zeros over the torn tail, and synced before the log is used.
"""

from dataclasses import dataclass, field
from itertools import pairwise
from os.path import join

from raftkv.raft.messages import Entry, HardState
from raftkv.units import Index, Term
from raftkv.wal.disk import Disk, File
from raftkv.wal.frame import Identity, LogState
from raftkv.wal.preallocation import is_full
from raftkv.wal.replay import Replay, SegmentEnd
from raftkv.wal.segment import NEWEST_NAME, NEXT_NAME, Segment, corruption, parse_name

_ZEROS_BYTES = 1024 * 1024


@dataclass(slots=True)
class Recovered:
    """What the log holds. `entries` are log_start_index + 1 and on, without gaps."""

    identity: Identity
    hard_state: HardState
    log_start_index: Index
    log_start_term: Term
    entries: list[Entry] = field(repr=False)
    cut_bytes: int  # the torn tail that was cut: an unfinished sync that was not acknowledged
    segments: int  # files
    repaired_frames: int = 0  # in which a bit had flipped
    lacks_before: Term = 0  # see vote.py
    configuration: bytes = b""  # the same


@dataclass(slots=True)
class Tail:
    """Where writing goes on."""

    closed: list[Segment]
    active: Segment
    file: File
    offset: int
    batch: int
    seed: int
    state: LogState


def list_segments(disk: Disk, directory: str) -> list[tuple[int, str]]:
    """Sequence and name of every segment, oldest first. Raises Corruption when one behind the first is missing, OSError."""
    found: list[tuple[int, str]] = []
    names = disk.list(directory)
    for name in names:
        parsed = parse_name(name)
        if parsed is not None:
            found.append((parsed[0], name))
    found.sort()
    for (before, _), (sequence, name) in pairwise(found):
        if sequence != before + 1:
            what = "two files have this number" if sequence == before else f"segment {before + 1} before it is missing"
            raise corruption(join(directory, name), 0, what)
    if found and NEWEST_NAME in names:
        sequence, name = found[-1]
        # The number stands there twice, so that a flipped bit is not taken for a lost segment. Older versions wrote it once.
        newest, *copies = _read(disk, join(directory, NEWEST_NAME)).split(b"\n")
        if newest.isdigit() and copies in ([], [newest]) and int(newest) > sequence:
            raise corruption(join(directory, name), 0, f"segment {sequence + 1} after it is missing")
    return found


def record_newest(disk: Disk, directory: str, sequence: int) -> None:
    """Call it once the segment is durable. Raises OSError when the disk is broken.

    Neither synced nor needed: with an older number, or none because the disk is full, less is noticed.
    """
    try:
        file = disk.open(join(directory, NEWEST_NAME), create=True)
        try:
            file.pwritev((b"%d\n%d" % (sequence, sequence),), 0)
        finally:
            file.close()
    except OSError as error:
        if not is_full(error):
            raise


def recover(disk: Disk, directory: str) -> tuple[Recovered, Tail]:
    """Read everything, repair the tail. Raises Corruption, OSError."""
    names = list_segments(disk, directory)
    if not names:
        raise corruption(directory, 0, "it holds no log file")
    replay = Replay(disk.sector_bytes)
    repaired_frames = 0
    for sequence, name in names[:-1]:
        path = join(directory, name)
        older = replay.add_segment(path, name, sequence, _read(disk, path), is_last=False)
        if older.repaired:
            file = disk.open(path)
            try:
                _write_repaired(file, older)
            finally:
                file.close()
            repaired_frames += len(older.repaired)
    sequence, name = names[-1]
    path = join(directory, name)
    file = disk.open(path)
    try:
        data = file.pread(file.size(), 0)
        end = replay.add_segment(path, name, sequence, data, is_last=True)
        replay.finish(join(directory, names[0][1]))
        if end.repaired:
            _write_repaired(file, end)
        _make_durable(disk, directory, file, end.data, end)
        record_newest(disk, directory, sequence)  # it may be missing, behind or damaged
    except BaseException:
        file.close()
        raise
    recovered, tail = _result(replay, file, end)
    recovered.repaired_frames = repaired_frames + len(end.repaired)
    return recovered, tail


def _write_repaired(file: File, end: SegmentEnd) -> None:
    for first, last in end.repaired:
        file.pwritev((end.data[first:last],), first)
    file.fdatasync()


def _result(replay: Replay, file: File, end: SegmentEnd) -> tuple[Recovered, Tail]:
    state = replay.state
    assert replay.identity is not None, "every segment begins with an identity"
    recovered = Recovered(
        identity=replay.identity,
        hard_state=HardState(state.term, state.vote, state.commit),
        log_start_index=state.start_index,
        log_start_term=state.start_term,
        entries=replay.entries,
        cut_bytes=end.used_until - end.offset,
        segments=len(replay.segments),
    )
    *closed, active = replay.segments
    return recovered, Tail(closed, active, file, end.offset, replay.batch, replay.seed, state.copy())


def _make_durable(disk: Disk, directory: str, file: File, data: bytes, end: SegmentEnd) -> None:
    """Make the end of the log durable as it was read, and the names of the files too."""
    # The frame at 0 was durable before its file had a name, see segment.py.
    if end.last_frame_offset > 0:
        file.pwritev((data[end.last_frame_offset : end.offset],), end.last_frame_offset)
    for offset in range(end.offset, end.used_until, _ZEROS_BYTES):
        file.pwritev((bytes(min(_ZEROS_BYTES, end.used_until - offset)),), offset)
    file.fdatasync()
    if NEXT_NAME in disk.list(directory):
        disk.unlink(join(directory, NEXT_NAME))
    disk.sync_directory(directory)


def _read(disk: Disk, path: str) -> bytes:
    file = disk.open(path)
    try:
        return file.pread(file.size(), 0)
    finally:
        file.close()
