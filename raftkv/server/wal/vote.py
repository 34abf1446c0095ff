"""The file `vote`: a second copy of term and vote, and of the configuration, for a member whose other data is damaged.

A member votes once per term (3.4), but its last vote may be in a damaged part of the log. So each new term or vote is
written here first, then to the log. After a crash between the two writes, the vote counts as cast, though never sent.
The file holds two copies of its content, in separate sectors.

`configuration` is the one in effect before the first entry of the log. The store has it too, but may be damaged. A
member that counts votes by an outdated configuration could become a second leader (4.1).

In a log that version 0.1.0 has written last, `vote` is missing or outdated. Such a log lacks the empty file
`vote-is-current.tmp`, because that version deleted all `*.tmp` files at its start.
"""

import struct
from dataclasses import dataclass, replace
from os.path import join
from typing import Final
from zlib import crc32

from raftkv.common.units import NO_NODE, NodeId, Term
from raftkv.server.wal.disk import Disk, File
from raftkv.server.wal.preallocation import is_full

NAME: Final = "vote"
PROOF_NAME: Final = "vote-is-current.tmp"

_OFFSETS: Final = (0, 4096)
_VOTE: Final = struct.Struct("<4sQQQI")  # The last field is the checksum of the others.
_CHECKED: Final = _VOTE.size - 4
_CONFIGURATION_AT: Final = 512  # The offset of the configuration from the start of each copy of the vote.
_CONFIGURATION_BYTES_MAX: Final = 3584
_SIZE: Final = struct.Struct("<II")  # The size and the checksum of the configuration.
_FILE_BYTES: Final = 8192
_MAGIC: Final = b"Vote"


@dataclass(frozen=True, slots=True)
class Vote:
    """The content of the file `vote`, a second copy of the member's term, vote and cluster configuration."""

    term: Term
    vote: NodeId
    lacks_before: Term = 0  # Version 0.3.0 kept the no-vote mark (mark.py) in this field and never cleared it.
    configuration: bytes = b""  # Empty if the configuration is unknown.

    def is_newer_than(self, other: "Vote") -> bool:
        """Whether this has a higher term than `other`, or the same term and a vote that `other` has not cast yet."""
        return self.term > other.term or (self.term == other.term and other.vote == NO_NODE != self.vote)


def read(disk: Disk, directory: str) -> Vote | None:
    """Read the file. Returns None if it is damaged or missing, as in logs of version 0.1.0. Raises OSError."""
    if NAME not in disk.list(directory):
        return None
    file = disk.open(join(directory, NAME))
    try:
        votes = [_decode_vote(file.pread(_VOTE.size, offset)) for offset in _OFFSETS]
        configurations = [_decode_configuration(file, offset + _CONFIGURATION_AT) for offset in _OFFSETS]
    finally:
        file.close()
    # The two copies may differ after a crash in the middle of a write.
    newest = max((vote for vote in votes if vote is not None), key=lambda vote: (vote.term, vote.vote), default=None)
    return newest and replace(newest, configuration=configurations[0] or configurations[1])


def _decode_vote(data: bytes) -> Vote | None:
    if len(data) < _VOTE.size:
        return None
    magic, term, vote, lacks_before, checksum = _VOTE.unpack(data)
    return Vote(term, vote, lacks_before) if magic == _MAGIC and checksum == crc32(data[:_CHECKED]) else None


def _decode_configuration(file: File, offset: int) -> bytes:
    data = file.pread(_CONFIGURATION_BYTES_MAX, offset)
    if len(data) < _SIZE.size:
        return b""
    size_bytes, checksum = _SIZE.unpack_from(data)
    found = data[_SIZE.size : _SIZE.size + size_bytes]
    return found if size_bytes and checksum == crc32(found) else b""


def write(file: File, vote: Vote) -> None:
    """Durably write the term and vote, and leave the stored configuration unchanged. Raises OSError.

    The file holds two copies of them. One sync for both is safe: each fits into a sector, so a crash cannot tear it.
    """
    fields = _VOTE.pack(_MAGIC, vote.term, vote.vote, vote.lacks_before, 0)[:_CHECKED]
    for offset in _OFFSETS:
        file.pwritev((fields, crc32(fields).to_bytes(4, "little")), offset)
    file.fdatasync()


def write_configuration(file: File, configuration: bytes) -> None:
    """Durably replace the file's two copies of the configuration, one after the other. Raises OSError."""
    if _SIZE.size + len(configuration) > _CONFIGURATION_BYTES_MAX:
        # Only a cluster with hundreds of members exceeds the limit. Its configuration is saved as unknown.
        configuration = b""
    for offset in _OFFSETS:
        file.pwritev((_SIZE.pack(len(configuration), crc32(configuration)), configuration), offset + _CONFIGURATION_AT)
        file.fdatasync()


def is_current(disk: Disk, directory: str) -> bool:
    """Whether the file `vote` is proved to be current. Raises OSError."""
    return PROOF_NAME in disk.list(directory)


def declare_current(disk: Disk, directory: str) -> None:
    """Create the file that proves that `vote` is current, unless the disk is full. Raises OSError.

    Call this only once the whole file `vote` is current and durable.
    """
    if is_current(disk, directory):
        return
    try:
        disk.open(join(directory, PROOF_NAME), create=True).close()
        disk.sync_directory(directory)
    except OSError as error:
        if not is_full(error):
            raise


def open_file(disk: Disk, directory: str) -> File | None:
    """Open the file, creating it if needed. Returns None if the disk is too full to create it. Raises OSError."""
    path = join(directory, NAME)
    if NAME in disk.list(directory):
        file = disk.open(path)
        if file.size() >= _FILE_BYTES:
            return file
        file.close()
    try:
        file = disk.open(path, create=True)
    except OSError as error:
        if not is_full(error):
            raise
        return None
    try:
        file.preallocate(_FILE_BYTES)
        disk.sync_directory(directory)
    except OSError as error:
        file.close()
        disk.unlink(path)
        if not is_full(error):
            raise
        return None
    return file
