"""The log's format on disk. The records of one sync form a frame. Sans-IO. Never change or reuse a kind's number.

A record is a kind byte, fixed little-endian fields, and variable-length data. Kind 0 is padding and ends the frame. A
frame has one checksum, chained to the previous frame, and is valid as a whole or not at all. A long frame ends with a
second, different checksum, which confirms the repair of a flipped bit (flipped_bit.py).

The frame is the unit of recovery because the sync is the unit of durability. A disk may persist the sectors of an
unfinished sync in any order, but a frame is begun only after the previous sync has returned. So, for a bad frame:

- If a later frame follows, the bad frame had been acknowledged, and this is corruption. Each frame contains its offset
  and number, so later frames are found even if the bad frame's length is wrong or zero.
- If none follows and sectors are missing, the last sync was neither finished nor acknowledged, and the frame is
  discarded. Missing sectors read as zeros, because nothing was written there before.
- If none follows and nothing is missing, the frame was damaged after it was written. It may have been acknowledged.
"""

import struct
from dataclasses import dataclass, field
from typing import Callable, Final, Iterator, Sequence, TypeAlias

from raftkv.common.units import Index, NodeId, Term
from raftkv.server.raft.messages import Entry, HardState
from raftkv.server.support.checksums import adler32, crc32

# Log records: their kinds, layouts and encoding.

FORMAT_VERSION: Final = 1

PADDING: Final = 0
SEGMENT: Final = 1
HARD_STATE: Final = 2
ENTRIES: Final = 3
LOG_START: Final = 4
SNAPSHOT: Final = 5
OLD_CHECK: Final = 6  # Stored logs have this kind, but it is not written any more.

OLD_CHECK_BYTES: Final = 5

_KIND_AND_VERSION = struct.Struct("<BB")
_SEGMENT = struct.Struct("<BBQQQQHHQQQQQQ")
_HARD_STATE = struct.Struct("<BQQQ")
_ENTRIES = struct.Struct("<BIQ")
_ENTRY = struct.Struct("<QIB")
_ONE_ENTRY = struct.Struct("<BIQQIB")  # This is _ENTRIES followed by one _ENTRY, for a record with a single entry.
_MARK = struct.Struct("<BQQ")

MARK_BYTES: Final = _MARK.size
CHECK_BYTES: Final = _SEGMENT.size + 8


@dataclass(frozen=True, slots=True)
class Identity:
    """The member that owns a log. `incarnation` is 63 random bits, drawn when the data directory was created."""

    cluster_name: str
    node_id: NodeId
    name: str
    incarnation: int

    def __str__(self) -> str:
        return (
            f"member {self.name!r} of cluster {self.cluster_name!r} (id {self.node_id:x}, "
            f"incarnation {self.incarnation:x})"
        )


@dataclass(slots=True)
class LogState:
    """The state of a log without its entries: the hard state, the last compacted index and the last index."""

    term: Term = 0
    vote: NodeId = 0
    commit: Index = 0
    start_index: Index = 0  # Entries up to this index are compacted.
    start_term: Term = 0
    last_index: Index = 0

    def copy(self) -> "LogState":
        return LogState(self.term, self.vote, self.commit, self.start_index, self.start_term, self.last_index)


@dataclass(slots=True)
class SegmentHeader:
    """The first record of a segment. `state` is that of the log before this segment's own records.

    The record is written again when the log is closed, so that the state is known even without the earlier frames.
    """

    identity: Identity
    sequence: int
    size_bytes: int  # The preallocated size. A shorter file has been truncated.
    state: LogState = field(default_factory=LogState)


@dataclass(slots=True)
class LogStart:
    """A log record that says that the entries up to `index` are compacted."""

    index: Index
    term: Term


@dataclass(slots=True)
class SnapshotMark:
    """A log record that says that a snapshot, whose last entry is `index`, has replaced the whole log."""

    index: Index
    term: Term


Record: TypeAlias = SegmentHeader | HardState | list[Entry] | LogStart | SnapshotMark


def encode_segment(header: SegmentHeader) -> bytes:
    identity, state = header.identity, header.state
    cluster_name, name = identity.cluster_name.encode(), identity.name.encode()
    fixed = _SEGMENT.pack(
        SEGMENT,
        FORMAT_VERSION,
        header.sequence,
        header.size_bytes,
        identity.node_id,
        identity.incarnation,
        len(cluster_name),
        len(name),
        state.term,
        state.vote,
        state.commit,
        state.start_index,
        state.start_term,
        state.last_index,
    )
    return fixed + cluster_name + name


def begin_check(padding_bytes: int) -> bytes:
    """Encode the record that ends a long frame, without its last 8 bytes, which hold the second checksum.

    The complete record has CHECK_BYTES plus `padding_bytes` bytes. It is encoded as a segment header, with the checksum
    in the name field.
    """
    return _SEGMENT.pack(SEGMENT, FORMAT_VERSION, *[0] * 4, padding_bytes, 8, *[0] * 6) + b" " * padding_bytes


def encode_hard_state(term: Term, vote: NodeId, commit: Index) -> bytes:
    return _HARD_STATE.pack(HARD_STATE, term, vote, commit)


def encode_entries(entries: Sequence[Entry]) -> list[bytes]:
    """Encode the entries as one record, and return its pieces.

    The indexes are asserted to be contiguous, so that a gap is found when the log is written, not when it is read.
    """
    if len(entries) == 1:
        entry = entries[0]
        data = entry.data
        return [_ONE_ENTRY.pack(ENTRIES, 1, entry.index, entry.term, len(data), entry.kind), data]
    assert entries, "an empty record would say nothing"
    index = first_index = entries[0].index
    pieces = [_ENTRIES.pack(ENTRIES, len(entries), first_index)]
    for entry in entries:
        assert entry.index == index, f"entry {entry.index} where {index} was due: the log has no gaps (3.5)"
        pieces.append(_ENTRY.pack(entry.term, len(entry.data), entry.kind))
        index += 1
    pieces.extend(entry.data for entry in entries)
    return pieces


def encode_log_start(mark: LogStart) -> bytes:
    return _MARK.pack(LOG_START, mark.index, mark.term)


def encode_snapshot(mark: SnapshotMark) -> bytes:
    return _MARK.pack(SNAPSHOT, mark.index, mark.term)


def decode_records(body: memoryview) -> Iterator[Record]:
    """The records of an intact frame. Raises ValueError for a record that this version does not understand."""
    offset = 0
    while offset < len(body):
        kind = body[offset]
        if kind == PADDING:
            if any(body[offset:]):
                raise ValueError("padding is not zero")
            return
        if kind == OLD_CHECK:
            offset += OLD_CHECK_BYTES
            continue
        decoder = _DECODERS.get(kind)
        if decoder is None:
            raise ValueError(f"record kind {kind} is not known to this version")
        try:
            record, offset = decoder(body, offset)
        except struct.error as error:
            raise ValueError(f"a record of kind {kind} ends early") from error
        yield record


def _decode_segment(body: memoryview, offset: int) -> tuple[SegmentHeader, int]:
    _, version = _KIND_AND_VERSION.unpack_from(body, offset)
    if version != FORMAT_VERSION:
        raise ValueError(f"format version {version}, this raftkv knows {FORMAT_VERSION}")
    fields = _SEGMENT.unpack_from(body, offset)
    _, _, sequence, size_bytes, node_id, incarnation, cluster_name_bytes, name_bytes = fields[:8]
    cluster_name_at = offset + _SEGMENT.size
    name_at = cluster_name_at + cluster_name_bytes
    end = name_at + name_bytes
    identity = Identity(
        cluster_name=_take(body, cluster_name_at, name_at).decode(),
        node_id=node_id,
        name=_take(body, name_at, end).decode(),
        incarnation=incarnation,
    )
    return SegmentHeader(identity, sequence, size_bytes, LogState(*fields[8:])), end


def _decode_hard_state(body: memoryview, offset: int) -> tuple[HardState, int]:
    _, term, vote, commit = _HARD_STATE.unpack_from(body, offset)
    return HardState(term, vote, commit), offset + _HARD_STATE.size


def _decode_entries(body: memoryview, offset: int) -> tuple[list[Entry], int]:
    _, count, first_index = _ENTRIES.unpack_from(body, offset)
    table_at = offset + _ENTRIES.size
    data_at = table_at + count * _ENTRY.size
    entries = []
    for number, (term, size_bytes, kind) in enumerate(_ENTRY.iter_unpack(_take(body, table_at, data_at))):
        entries.append(Entry(first_index + number, term, kind, _take(body, data_at, data_at + size_bytes)))
        data_at += size_bytes
    return entries, data_at


def _decode_log_start(body: memoryview, offset: int) -> tuple[LogStart, int]:
    _, index, term = _MARK.unpack_from(body, offset)
    return LogStart(index, term), offset + _MARK.size


def _decode_snapshot(body: memoryview, offset: int) -> tuple[SnapshotMark, int]:
    _, index, term = _MARK.unpack_from(body, offset)
    return SnapshotMark(index, term), offset + _MARK.size


def _take(body: memoryview, start: int, end: int) -> bytes:
    if end > len(body):
        raise ValueError("a record is longer than its frame")
    return bytes(body[start:end])


_DECODERS: Final[dict[int, Callable[[memoryview, int], tuple[Record, int]]]] = {
    SEGMENT: _decode_segment,
    HARD_STATE: _decode_hard_state,
    ENTRIES: _decode_entries,
    LOG_START: _decode_log_start,
    SNAPSHOT: _decode_snapshot,
}


# Log frames. A frame holds the records of one sync.

MAGIC: Final = b"\xf1Wal"
ALIGNMENT: Final = 8
HEADER_BYTES: Final = 32
BODY_BYTES_MAX: Final = 2**32 - ALIGNMENT
LONG_BYTES: Final = 16 * 1024

# Frames start at multiples of 8 bytes. The header has the magic, the length of the body, the batch number (one more
# than in the previous frame), the offset in the file, and the seed (the checksum of the previous frame). The checksum
# follows. It is the CRC-32 of these 28 bytes and the body, started from the seed.
_PREFIX = struct.Struct("<4sIQQI")
_CHECKSUM = struct.Struct("<I")
_PLACE = struct.Struct("<QQ")  # A frame's sequence number and file offset, from byte 8 of its header.
# A region with fewer non-zero bytes than this holds no frame. Every frame has more than that in its magic, length,
# batch number, checksum and record kind alone.
_USED_BYTES_MIN: Final = 8
# An invalid last frame that ends in at least this many zero bytes counts as a torn write. Fewer zeros prove nothing,
# because a complete record can end in them.
_CUT_BYTES_MIN: Final = 32
_PADDING = tuple(bytes(-size % ALIGNMENT) for size in range(ALIGNMENT))
_ZEROS = bytes(64 * 1024)
_pack_prefix = _PREFIX.pack
_pack_checksum = _CHECKSUM.pack


@dataclass(slots=True)
class Frame:
    """An intact frame (the records of one sync): `body` is padded with zeros, `end` is where the next one starts."""

    batch: int
    seed: int
    checksum: int
    body: memoryview
    end: int


def padded(size_bytes: int) -> int:
    """The size of a whole frame with a body of `size_bytes`."""
    if size_bytes >= LONG_BYTES:
        size_bytes += CHECK_BYTES
    return HEADER_BYTES + size_bytes + -size_bytes % ALIGNMENT


def encode(records: Sequence[bytes], *, batch: int, offset: int, seed: int) -> tuple[bytes, bytes, int]:
    """Encode the records as one log frame, to be written at `offset`. Returns its header, padded body and checksum."""
    body = b"".join(records)
    if len(body) >= LONG_BYTES:
        body += begin_check(-(len(body) + CHECK_BYTES) % ALIGNMENT)
        body += b"%08x" % adler32(body)
    elif len(body) % ALIGNMENT:
        body += _PADDING[len(body) % ALIGNMENT]
    assert 0 < len(body) <= BODY_BYTES_MAX, "a frame has a body, and its length fits into 32 bits"
    assert offset % ALIGNMENT == 0, "frames are aligned, or the search behind a bad one would miss them"
    prefix = _pack_prefix(MAGIC, len(body), batch, offset, seed)
    checksum = crc32(body, crc32(prefix, seed))
    return prefix + _pack_checksum(checksum), body, checksum


def decode(data: memoryview, offset: int) -> Frame | None:
    """The frame at `offset`, or None if there is no intact one.

    The caller must check that its batch number and checksum seed follow from the previous frame.
    """
    if offset + HEADER_BYTES > len(data):
        return None
    magic, length, batch, place, seed = _PREFIX.unpack_from(data, offset)
    end = offset + HEADER_BYTES + length
    if magic != MAGIC or place != offset or length == 0 or length % ALIGNMENT or end > len(data):
        return None
    body_start = offset + HEADER_BYTES
    (checksum,) = _CHECKSUM.unpack_from(data, body_start - _CHECKSUM.size)
    body = data[body_start:end]
    if crc32(body, crc32(data[offset : offset + _PREFIX.size], seed)) != checksum:
        return None
    return Frame(batch, seed, checksum, body, end)


def end_of(header: bytes, offset: int) -> int | None:
    """The total size of a frame according to its header. None if the header is not valid for a frame at `offset`."""
    magic, length, _, place, _ = _PREFIX.unpack_from(header)
    if magic != MAGIC or place != offset or length == 0 or length % ALIGNMENT:
        return None
    return HEADER_BYTES + int(length)


def link_of(whole: bytes) -> tuple[int, int]:
    """The frame's batch (sequence) number and its seed, which is the checksum of the previous frame."""
    _, _, batch, _, seed = _PREFIX.unpack_from(whole)
    return batch, seed


def checksum_of(whole: bytes) -> int:
    """Compute the checksum of the encoded frame `whole`, ignoring the checksum stored in its header."""
    seed = int.from_bytes(whole[_PREFIX.size - 4 : _PREFIX.size], "little")
    return crc32(memoryview(whole)[HEADER_BYTES:], crc32(whole[: _PREFIX.size], seed))


def has_right_checksum(whole: bytes) -> bool:
    """Whether the checksum in the frame's header matches the frame's content."""
    (checksum,) = _CHECKSUM.unpack_from(whole, _PREFIX.size)
    return int(checksum) == checksum_of(whole)


def has_no_other_damage(whole: bytes) -> bool:
    """Whether the frame's second checksum matches. A short frame has none, and always passes.

    A long frame written by version 0.1.0 has none either, and fails.
    """
    return len(whole) < HEADER_BYTES + LONG_BYTES or whole[-8:] == b"%08x" % adler32(memoryview(whole)[HEADER_BYTES:-8])


def find_later(data: bytes, offset: int, batch_min: int) -> int | None:
    """Find the first frame at or after `offset` whose batch number is at least `batch_min`, and return its offset.

    Such a frame proves that the frames before it were synced, because a frame is written only after the previous sync
    has returned. That holds even if it is damaged, so its checksum is not verified. A copy of a frame inside a client's
    value does not match, because its header has another offset or an earlier batch number.
    """
    start = offset
    while (start := data.find(MAGIC, start)) >= 0:
        if start % ALIGNMENT == 0 and start + HEADER_BYTES <= len(data):
            batch, place = _PLACE.unpack_from(data, start + ALIGNMENT)
            if place == start and batch >= batch_min:
                return start
        start += 1
    return None


def is_unused(data: bytes, offset: int) -> bool:
    """Whether no frame was ever written at or after `offset`. A few flipped bits are tolerated."""
    end = used_until(data, offset)
    return end - offset - data.count(0, offset, end) < _USED_BYTES_MIN


def was_cut_off(data: bytes, offset: int, sector_bytes: int) -> bool:
    """Whether the invalid last frame of the log, at `offset`, looks like a torn write rather than later damage."""
    if is_unused(data, offset):
        return True
    end = used_until(data, offset)
    announced = end_of(data[offset : offset + HEADER_BYTES], offset) if offset + HEADER_BYTES <= len(data) else None
    # The header may be invalid because it spans two sectors and the second was never written. So the search for
    # unwritten (all-zero) sectors must cover at least the whole header.
    end = max(end, offset + HEADER_BYTES) if announced is None else min(offset + announced, len(data))
    # A failed write leaves the beginning of the frame, followed by zeros. So check whether the last _CUT_BYTES_MIN
    # bytes of the body are zeros, or the whole body if it is shorter.
    if announced is not None and not any(data[max(offset + HEADER_BYTES, end - _CUT_BYTES_MIN) : end]):
        return True
    return any(not any(data[first:last]) for first, last in _sectors(offset, end, sector_bytes))


def lacks_only_sectors(data: bytes, offset: int, whole: bytes, sector_bytes: int) -> bool:
    """Whether the frame at `offset` equals the intact frame `whole`, except for sectors that read as zeros."""
    return all(
        data[first:last] == whole[first - offset : last - offset] or not any(data[first:last])
        for first, last in _sectors(offset, offset + len(whole), sector_bytes)
    )


def _sectors(offset: int, end: int, sector_bytes: int) -> Iterator[tuple[int, int]]:
    """Split a byte range at sector boundaries."""
    while offset < end:
        sector_end = min(end, (offset // sector_bytes + 1) * sector_bytes)
        yield offset, sector_end
        offset = sector_end


def used_until(data: bytes, offset: int) -> int:
    """The offset just past the last non-zero byte, or `offset` if all bytes from there on are zero."""
    end = len(data)
    # Comparing blocks is ten times as fast as stripping bytes, and most of a segment is zeros.
    while end - offset >= len(_ZEROS) and data[end - len(_ZEROS) : end] == _ZEROS:
        end -= len(_ZEROS)
    start = max(offset, end - len(_ZEROS))
    return start + len(data[start:end].rstrip(b"\0"))
