"""Segments, the preallocated files of the write-ahead log, and their file names.

The name contains the sequence number, which goes up by one, so that a missing file is noticed. It also contains the
index of the first entry that the file may hold, for people who look at the directory. A segment gets its name only once
its first frame is durable. A crash before that leaves a file called NEXT_NAME, which holds nothing acknowledged and is
deleted. Therefore the first frame of a named segment is never torn, and a bad one is corruption.

The first frame repeats the identity, the hard state and the log start, so that older segments can be deleted. It also
holds the batch that did not fit into the previous segment, and it continues the checksum chain.
"""

import re
from dataclasses import dataclass
from typing import Final

from raftkv.common.units import Index
from raftkv.errors import Corruption
from raftkv.server.support.repairs import REPLACE_MEMBER, data_error
from raftkv.server.wal.frame import MARK_BYTES, padded
from raftkv.wire.causes import LOG_DAMAGED

NEXT_NAME: Final = "next.tmp"
PROBE_NAME: Final = "probe.tmp"  # This file is created and deleted at once, to test for free disk space.
NEWEST_NAME: Final = "newest"  # This file holds the newest segment's number, to detect the loss of that segment.
DAMAGED_SUFFIX: Final = ".damaged"  # The segments of a damaged log get this suffix once a new log has replaced it.

# The end of every segment is kept free for records that move the log start, so that compaction works on a full disk.
RESERVE_BYTES: Final = 16 * padded(MARK_BYTES)

ADVICE: Final = f"do not edit or remove it by hand, and {REPLACE_MEMBER}"

_NAME = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")


@dataclass(slots=True)
class Segment:
    """A segment file. `last_index` is the index of its last entry that no later record has replaced."""

    name: str
    sequence: int
    size_bytes: int
    last_index: Index
    is_of_damaged_log: bool = False  # An obsolete segment of a damaged log is renamed instead of deleted.


def segment_name(sequence: int, first_index: Index) -> str:
    assert 0 < sequence < 2**64, "segments count from 1"
    return f"{sequence:016x}-{first_index:016x}.wal"


def parse_name(name: str) -> tuple[int, Index] | None:
    """The sequence number and first log index in a segment's file name; None for any other file name."""
    match = _NAME.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match else None


def corruption(path: str, offset: int, what: str) -> Corruption:
    """Build the error for any damage to the log. It names the file and the offset, and says what to do.

    The error's `details["found"]` is the same message without the advice on what to do.
    """
    found = f"the log file {path} is damaged at byte {offset} ({what})"
    return data_error(Corruption, found, ADVICE, "; ", file=path, offset=offset, cause=LOG_DAMAGED)
