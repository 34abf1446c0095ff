"""Replay: from the bytes of the segments, oldest first, to the log that they describe. Sans-IO.

Later records win: entries replace the suffix that they overlap, and a snapshot replaces everything. Only the last
segment may end in a torn frame (see frame.py).

Damage is a bad frame anywhere else, a broken checksum chain, or a missing segment. The replay continues after damage,
because later frames may hold all that is needed. Damage ends one stretch of frames, and the next good frame begins
another. damage.py decides which stretch to use. Intact frames that this version cannot decode raise Corruption.
"""

from dataclasses import dataclass, field
from typing import Final

from raftkv.common.units import Index
from raftkv.errors import Corruption
from raftkv.server.raft.messages import Entry, HardState
from raftkv.server.wal import flipped_bit, frame
from raftkv.server.wal.frame import Identity, LogStart, LogState, Record, SegmentHeader, SnapshotMark, decode_records
from raftkv.server.wal.segment import Segment, corruption

_FIRST_BATCH: Final = 1
# The search for the next good frame after a bad one takes milliseconds. So after this many damaged places, the replay
# stops searching, and the rest of each damaged segment counts as lost.
_DAMAGED_PLACES_MAX: Final = 100


@dataclass(slots=True)
class SegmentEnd:
    """Where the frames of a segment end.

    `offset` is the end of the last good frame, and `used_until` is the end of the non-zero bytes. If they differ, a
    torn frame lies between them. `data` is the content of the segment, with the frames in `repaired` already corrected.
    """

    data: bytes
    last_frame_offset: int = 0
    offset: int = 0
    used_until: int = 0
    repaired: list[tuple[int, int]] = field(default_factory=list)  # The start and end offsets of repaired frames.


@dataclass(slots=True)
class Stretch:
    """A run of consecutive intact frames, with the log state and the entries that result from replaying them.

    Damage ends a stretch, so an intact log has exactly one.
    """

    state: LogState = field(default_factory=LogState)
    entries: list[Entry] = field(default_factory=list)
    # The log index just before entries[0]. It is greater than the last compacted index if older frames are missing. It
    # is None until a record has shown the last index of the log.
    base: Index | None = None
    knows_vote: bool = False  # True once a record has supplied the term and the vote.


class Replay:
    """Rebuilds the log from its segment files. Call `add_segment` for each one in order, then `finish`."""

    def __init__(self, sector_bytes: int = 512) -> None:
        self._sector_bytes = sector_bytes
        self.identity: Identity | None = None
        self.stretches = [Stretch()]
        self.damage: list[Corruption] = []
        self.segments: list[Segment] = []
        self.batch = 0
        self.seed = 0
        # If True, the next frame must continue the chain: its number must be `batch + 1`, and the checksum that it
        # stores for the previous frame must be `seed`.
        self._is_chained = False
        self._end = ("", 0)  # The path of the previous segment and the offset at which its frames end.

    def add_segment(self, path: str, name: str, sequence: int, data: bytes, *, is_last: bool) -> SegmentEnd:
        """Replay one segment. Raises Corruption if it is intact but cannot be decoded or belongs to another log."""
        if self.segments and sequence != (before := self.segments[-1].sequence) + 1:
            if sequence == before:  # There is no way to tell which of the two files is current.
                raise corruption(path, 0, "two files have this number")
            self.interrupt(corruption(path, 0, f"segment {before + 1} before it is missing"))
        segment = Segment(name, sequence, 0, 0)  # The size is set when the header is read.
        self.segments.append(segment)
        end = SegmentEnd(data)
        self._add_frames(path, end, is_last)
        # If the segment's header is damaged, the expected file size is unknown. The file then counts as truncated if
        # its frames reach its end, because an intact segment always has free space after its last frame.
        if len(data) < segment.size_bytes or (not segment.size_bytes and end.offset + frame.HEADER_BYTES > len(data)):
            self.interrupt(corruption(path, len(data), "it was cut short"))
        segment.last_index = self.stretches[-1].state.last_index
        self._end = (path, end.offset)
        return end

    def interrupt(self, damage: Corruption) -> None:
        """Record damage and begin a new stretch (a run of intact frames).

        The state replayed so far may not be valid after the missing frames.
        """
        self.damage.append(damage)
        self.stretches.append(Stretch())
        self._is_chained = False

    def finish(self, path: str) -> None:
        """Finish the replay after the last segment. Record damage if entries are missing that were never compacted."""
        last = self.stretches[-1]
        if not self.damage and last.base is not None and last.base > last.state.start_index:
            missing = f"the entries {last.state.start_index + 1} to {last.base} are in no file"
            self.damage.append(corruption(path, 0, f"{missing}: older segments are missing"))
        assert last.base is None or last.state.last_index == last.base + len(last.entries), "the log has no gaps"

    def _add_frames(self, path: str, end: SegmentEnd, is_last: bool) -> None:
        """Replay all good frames of a segment, and move `end` past the last one."""
        while True:
            found = frame.decode(memoryview(end.data), end.offset) or self._flip_back(end, is_last)
            if found is None:
                if not self._skip_bad_frame(path, end, is_last) or len(self.damage) > _DAMAGED_PLACES_MAX:
                    return
                continue
            damage = self._check_header(path, found) if end.offset == 0 else self._check_chain(path, end, found)
            if damage is not None:
                # The frame is intact but out of sequence, so it was written for another file. The frames after it may
                # be from that file too, so the rest of this segment is skipped.
                self.interrupt(damage)
                return
            self._apply_frame(path, end.offset, found)
            end.last_frame_offset, end.offset = end.offset, found.end

    def _check_header(self, path: str, first: frame.Frame) -> Corruption | None:
        """Check that `first` is the first frame of this segment. Returns the damage if it is not.

        If the header is valid but does not continue the previous segment, the gap is recorded as damage, and the
        result is None.
        """
        segment = self.segments[-1]
        try:
            header = next(decode_records(first.body))
        except (ValueError, StopIteration) as error:
            raise corruption(path, 0, f"unreadable header: {error}") from error
        if type(header) is not SegmentHeader or header.sequence != segment.sequence:
            return corruption(path, 0, f"its header does not belong to segment {segment.sequence}")
        if segment.sequence == 1 and (first.batch != _FIRST_BATCH or header.state != LogState()):
            return corruption(path, 0, "the first segment does not begin an empty log")
        if self.identity is not None and header.identity != self.identity:
            raise corruption(path, 0, f"it belongs to {header.identity}, the files before it to {self.identity}")
        self.identity, segment.size_bytes = header.identity, header.size_bytes
        if self._is_chained:
            # The segment header must repeat the state replayed so far. After damage, that state is unreliable.
            has_other_state = not self.damage and header.state != self.stretches[-1].state
            if first.batch != self.batch + 1 or first.seed != self.seed or has_other_state:
                self.interrupt(corruption(*self._end, f"frames are missing: {segment.name} goes on from a later one"))
        return None

    def _check_chain(self, path: str, end: SegmentEnd, found: frame.Frame) -> Corruption | None:
        if not self._is_chained or (found.batch == self.batch + 1 and found.seed == self.seed):
            return None
        return corruption(path, end.offset, f"batch {found.batch} does not follow batch {self.batch}")

    def _flip_back(self, end: SegmentEnd, is_last: bool) -> frame.Frame | None:
        """Repair a flipped bit in the frame at `end.offset`.

        Returns None if there is no frame or it has other damage.
        """
        data, offset = end.data, end.offset
        whole = flipped_bit.repaired(memoryview(data), offset)
        if whole is None or (offset and self._is_chained and frame.link_of(whole) != (self.batch + 1, self.seed)):
            return None
        if offset and is_last and self._may_be_torn(data, offset):
            return None  # The frame may be a torn write instead. `_check_tail` decides.
        end.data = b"".join((data[:offset], whole, data[offset + len(whole) :]))
        end.repaired.append((offset, offset + len(whole)))
        return frame.decode(memoryview(end.data), offset)

    def _may_be_torn(self, data: bytes, offset: int) -> bool:
        return self._later_frame(data, offset) is None and frame.was_cut_off(data, offset, self._sector_bytes)

    def _later_frame(self, data: bytes, offset: int) -> int | None:
        """The offset of a frame that was written after the bad frame at `offset`, or None.

        Such a frame proves that the bad one had been synced. Frames are numbered, and the last good one is `batch`.
        So the bad one is `batch + 1`, and a later one is `batch + 2` or higher.
        """
        return frame.find_later(data, offset + frame.ALIGNMENT, self.batch + 2)

    def _skip_bad_frame(self, path: str, end: SegmentEnd, is_last: bool) -> bool:
        """Move `end.offset` from a bad or missing frame to a later frame. Returns False if there is none."""
        data, offset = end.data, end.offset
        end.used_until = frame.used_until(data, offset)
        later = self._later_frame(data, offset) if end.used_until > offset else None
        if offset == 0:
            what = "its first frame is bad, and that was durable before the file got its name"
            self.interrupt(corruption(path, 0, what))
        elif later is not None:
            self.interrupt(corruption(path, offset, f"a bad frame, with a later one behind it at byte {later}"))
        elif is_last:  # For an older segment, the header of the next one shows whether frames are missing at its end.
            self._check_tail(path, data, offset)
        if later is not None:
            end.offset = later
        return later is not None

    def _check_tail(self, path: str, data: bytes, offset: int) -> None:
        """Decide whether the log ends at `offset` cleanly, with a torn frame, or with damage."""
        if not frame.was_cut_off(data, offset, self._sector_bytes):
            self.interrupt(corruption(path, offset, "its last frame, which was written whole"))
            return
        whole = flipped_bit.repaired(memoryview(data), offset)
        if whole is None or frame.link_of(whole) != (self.batch + 1, self.seed):
            return
        # The frame looks torn, because a sector reads as zeros. But flipping one bit would make it valid. If that bit
        # is in such a sector, this is an ordinary torn write. Otherwise two cases cannot be told apart. Either the
        # zeros are real data and a bit flipped on disk, or the frame is torn and its checksum matches by chance. A
        # chance match happens for one in 32,000 torn frames of 16 KiB, and less often for shorter ones.
        if not frame.lacks_only_sectors(data, offset, whole, self._sector_bytes):
            self.interrupt(corruption(path, offset, "its last frame may be damaged, or a write that was not finished"))

    def _apply_frame(self, path: str, offset: int, found: frame.Frame) -> None:
        self.batch, self.seed, self._is_chained = found.batch, found.checksum, True
        try:
            for record in decode_records(found.body):
                self._apply(record, self.stretches[-1])
        except ValueError as error:
            raise corruption(path, offset, str(error)) from error

    def _apply(self, record: Record, stretch: Stretch) -> None:
        """Apply one record. Raises ValueError if it is inconsistent with the earlier records."""
        state = stretch.state
        if type(record) is list:
            self._apply_entries(record, stretch)
        elif type(record) is HardState:
            state.term, state.vote, state.commit = record.term, record.vote, record.commit
            stretch.knows_vote = True
        elif type(record) is LogStart:
            self._apply_log_start(record, stretch)
        elif type(record) is SnapshotMark:
            stretch.entries.clear()
            stretch.base = state.last_index = state.start_index = record.index
            state.start_term = record.term
            self._forget_from(1)
        # A SegmentHeader with sequence number 0 is not a real header. It only carries a checksum (frame.begin_check).
        elif type(record) is SegmentHeader and record.sequence:
            stretch.state, stretch.knows_vote = record.state.copy(), True
            if stretch.base is None:
                stretch.base = record.state.last_index

    def _apply_entries(self, entries: list[Entry], stretch: Stretch) -> None:
        state = stretch.state
        first_index = entries[0].index
        if stretch.base is None:
            stretch.base = state.last_index = first_index - 1
        if not state.start_index < first_index <= state.last_index + 1:
            raise ValueError(
                f"entry {first_index} does not fit to a log from {state.start_index + 1} to {state.last_index}"
            )
        if first_index <= stretch.base:
            stretch.entries.clear()
            stretch.base = first_index - 1
        if first_index <= state.last_index:
            del stretch.entries[first_index - stretch.base - 1 :]
            self._forget_from(first_index)
        stretch.entries.extend(entries)
        state.last_index = entries[-1].index

    def _apply_log_start(self, mark: LogStart, stretch: Stretch) -> None:
        state, base = stretch.state, stretch.base
        if base is not None and not state.start_index <= mark.index <= state.last_index:
            raise ValueError(f"log start {mark.index} is outside of the log")
        if base is not None and mark.index > base:
            term = stretch.entries[mark.index - base - 1].term
            if term != mark.term:
                raise ValueError(f"log start {mark.index} has term {mark.term}, its entry {term}")
            del stretch.entries[: mark.index - base]
            stretch.base = mark.index
        state.start_index, state.start_term = mark.index, mark.term

    def _forget_from(self, index: Index) -> None:
        """Record that the entries from `index` on were replaced, so that no older segment is kept for them."""
        for segment in self.segments:
            segment.last_index = min(segment.last_index, index - 1)
