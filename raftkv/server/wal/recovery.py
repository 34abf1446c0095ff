"""Recovery: read a directory of segments, discard a torn tail, and make sure that what was read is durable.

`read_log` changes nothing, so the caller can still decide to stop. `recover` prepares an intact log for writing.

After a process crash, the data that is read may exist only in the page cache. After a failed fsync, the cache even
marks pages as clean that never reached the disk. This can affect only the last frame (the records of one sync). So that
frame is written again, the torn tail is overwritten with zeros, and both are synced before the log is used.
"""

from dataclasses import dataclass, field
from os.path import join

from raftkv.common.units import NO_NODE, Index, Term
from raftkv.errors import Corruption
from raftkv.server.raft.messages import Entry, HardState
from raftkv.server.wal import mark, vote
from raftkv.server.wal.disk import Disk, File
from raftkv.server.wal.frame import Identity, LogState
from raftkv.server.wal.preallocation import is_full
from raftkv.server.wal.replay import Replay, SegmentEnd
from raftkv.server.wal.segment import NEWEST_NAME, NEXT_NAME, Segment, corruption, parse_name
from raftkv.server.wal.vote import Vote

_ZEROS_BYTES = 1024 * 1024


@dataclass(slots=True)
class LogFiles:
    """What the files of a log directory hold."""

    disk: Disk
    directory: str
    replay: Replay
    end: SegmentEnd  # Where the frames of the last segment end.
    # The path, offset and repaired content of each frame that had a flipped bit.
    repaired: list[tuple[str, int, bytes]]
    newest: int  # The highest sequence number that any segment has had.
    copy: Vote | None  # The content of the file `vote`.
    is_copy_current: bool
    mark: Term  # The member may not vote until its log has an entry of this term (mark.py). 0 if it may vote.
    has_mark_file: bool  # Whether `mark` is stored in its own file. Version 0.3.0 stored it in the file `vote`.

    @property
    def damage(self) -> list[Corruption]:
        """The damage that was found, in log order. It is empty if the log is intact."""
        return self.replay.damage


@dataclass(slots=True)
class Recovered:
    """The content of the log. `entries` are contiguous from log_start_index + 1."""

    identity: Identity
    hard_state: HardState
    log_start_index: Index
    log_start_term: Term
    entries: list[Entry] = field(repr=False)
    cut_bytes: int = 0  # The size of the discarded torn tail, which an unfinished and unacknowledged sync left behind.
    segments: int = 0  # The number of segment files.
    repaired_frames: int = 0  # The number of frames in which a flipped bit was repaired.
    lacks_before: Term = 0  # The member may not vote until its log has an entry of this term (mark.py).
    configuration: bytes = b""  # The encoded Raft membership in effect before the log's first entry (vote.py).
    # This is set if the log was damaged. The other fields then hold only what could be salvaged (damage.py).
    damage: Corruption | None = None

    @property
    def last_index(self) -> Index:
        return self.log_start_index + len(self.entries)

    @property
    def last_term(self) -> Term:
        return self.entries[-1].term if self.entries else self.log_start_term


@dataclass(slots=True)
class Tail:
    """The end of a recovered log: the file, offset and state from which the Wal continues to write."""

    closed: list[Segment]
    active: Segment
    file: File
    offset: int
    batch: int
    seed: int
    state: LogState


def list_segments(disk: Disk, directory: str) -> list[tuple[int, str]]:
    """The sequence number and file name of every segment, oldest first. Raises OSError."""
    names = [(parse_name(name), name) for name in disk.list(directory)]
    return sorted((parsed[0], name) for parsed, name in names if parsed is not None and parsed[0] != mark.SEQUENCE)


def record_newest(disk: Disk, directory: str, sequence: int) -> None:
    """Write the sequence number of a new, durable segment to the file `newest`. Raises OSError if the disk is broken.

    The file only serves to detect that the newest segment was lost. It is not synced, and a full disk is ignored. If
    the number is outdated or missing, such a loss may go unnoticed, but the log is still usable.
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


def _recorded_newest(disk: Disk, directory: str) -> int:
    """The newest segment's sequence number according to the file `newest`; 0 if the file is missing or invalid."""
    if NEWEST_NAME not in disk.list(directory):
        return 0
    # The file holds the newest segment's number twice. Otherwise a flipped bit could raise the number, and segments
    # would seem to be lost. Older versions wrote it once.
    newest, *copies = _read(disk, join(directory, NEWEST_NAME)).split(b"\n")
    return int(newest) if newest.isdigit() and copies in ([], [newest]) else 0


def read_log(disk: Disk, directory: str) -> LogFiles:
    """Read everything, and change nothing.

    Raises OSError, and Corruption if there is no log that this version understands.
    """
    names = list_segments(disk, directory)
    if not names:
        raise corruption(directory, 0, "it holds no log file")
    replay = Replay(disk.sector_bytes)
    repaired: list[tuple[str, int, bytes]] = []
    for sequence, name in names:
        path = join(directory, name)
        end = replay.add_segment(path, name, sequence, _read(disk, path), is_last=name == names[-1][1])
        repaired += [(path, first, end.data[first:last]) for first, last in end.repaired]
    newest = max(sequence, _recorded_newest(disk, directory))
    if newest > sequence:
        replay.interrupt(corruption(path, 0, f"segment {sequence + 1} after it is missing"))
    replay.finish(join(directory, names[0][1]))
    copy = vote.read(disk, directory)
    # A new term is written to the file `vote` before it is written to the log. So if the log has a later term, the file
    # is outdated, whatever `vote.is_current` says.
    last_term = max(stretch.state.term for stretch in replay.stretches)
    is_copy_current = copy is not None and copy.term >= last_term and vote.is_current(disk, directory)
    marked = mark.read(disk, directory)
    lacks_before = max(marked, copy.lacks_before if copy else 0)
    return LogFiles(disk, directory, replay, end, repaired, newest, copy, is_copy_current, lacks_before, marked > 0)


def contents(files: LogFiles) -> Recovered:
    """The content of an intact log. For a damaged log, raises the first Corruption."""
    if files.damage:
        raise files.damage[0]
    replay = files.replay
    assert replay.identity is not None, "every segment begins with an identity"
    (stretch,) = replay.stretches
    state = stretch.state
    recovered = Recovered(
        replay.identity,
        HardState(state.term, state.vote, state.commit),
        state.start_index,
        state.start_term,
        stretch.entries,
        cut_bytes=files.end.used_until - files.end.offset,
        segments=len(replay.segments),
        repaired_frames=len(files.repaired),
    )
    add_side_files(recovered, files)
    return recovered


def add_side_files(recovered: Recovered, files: LogFiles) -> None:
    """Merge the file `vote` and the no-vote mark (mark.py) into the state that was recovered from the frames."""
    hard_state, copy = recovered.hard_state, files.copy
    if copy is not None:
        if copy.is_newer_than(Vote(hard_state.term, hard_state.vote)):
            hard_state.term, hard_state.vote = copy.term, copy.vote
        if files.is_copy_current:
            recovered.configuration = copy.configuration
    if files.mark > recovered.last_term:
        set_mark(recovered, files.mark)


def set_mark(recovered: Recovered, lacks_before: Term) -> None:
    """Set the no-vote mark (mark.py) to the term `lacks_before`, and move the member to that term if it is behind."""
    recovered.lacks_before = lacks_before
    if recovered.hard_state.term < lacks_before:
        recovered.hard_state.term, recovered.hard_state.vote = lacks_before, NO_NODE


def recover(files: LogFiles) -> Tail:
    """Prepare an intact log for writing: save the repaired frames, and make the log's end durable. Raises OSError."""
    assert not files.damage, "a damaged log is never written to"
    disk, directory, replay = files.disk, files.directory, files.replay
    for path, offset, whole in files.repaired:
        file = disk.open(path)
        try:
            file.pwritev((whole,), offset)
            file.fdatasync()
        finally:
            file.close()
    *closed, active = replay.segments
    file = disk.open(join(directory, active.name))
    try:
        _make_durable(disk, directory, file, files.end)
        record_newest(disk, directory, active.sequence)  # The file `newest` may be missing, outdated or damaged.
    except BaseException:
        file.close()
        raise
    return Tail(closed, active, file, files.end.offset, replay.batch, replay.seed, replay.stretches[-1].state.copy())


def _make_durable(disk: Disk, directory: str, file: File, end: SegmentEnd) -> None:
    """Rewrite the last frame, overwrite a torn tail with zeros, and sync the file and its directory."""
    # A segment's first frame needs no rewrite: it was synced before the file got its name (segment.py).
    if end.last_frame_offset > 0:
        file.pwritev((end.data[end.last_frame_offset : end.offset],), end.last_frame_offset)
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
