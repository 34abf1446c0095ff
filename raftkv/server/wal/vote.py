"""The file `vote`: a second copy of term and vote, and of the configuration, for a member whose other data is damaged.

A member votes once in a term (3.4). If its log is damaged, its last vote may be in the damaged part. So each new term
or vote is written here first, before the frame of the log. If only one of the two reaches the disk, the vote was not
given yet, and counts as given. The file has the same content twice, in sectors of their own.

`configuration`: the one before the first entry of the log. The store has it, too, but it may be damaged, and a member
that counts votes by an outdated configuration could win an election beside another leader (4.1).

Version 0.1.0 does not update this file, so it is outdated after a rollback. The empty file `vote-is-current.tmp` proves
that it is not: every older version deletes the files with this suffix, durably, before it writes to the log.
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
_VOTE: Final = struct.Struct("<4sQQQI")  # the last field is the checksum of the others
_CHECKED: Final = _VOTE.size - 4
_CONFIGURATION_AT: Final = 512  # behind each copy of the vote
_CONFIGURATION_BYTES_MAX: Final = 3584
_SIZE: Final = struct.Struct("<II")  # and checksum
_FILE_BYTES: Final = 8192
_MAGIC: Final = b"Vote"


@dataclass(frozen=True, slots=True)
class Vote:
    """The content of the file."""

    term: Term
    vote: NodeId
    lacks_before: Term = 0  # where version 0.3.0 kept the mark (mark.py), and never cleared it
    configuration: bytes = b""  # empty: not known

    def is_newer_than(self, other: "Vote") -> bool:
        """Whether the member has entered a later term, or has voted in this one, since `other`."""
        return self.term > other.term or (self.term == other.term and other.vote == NO_NODE != self.vote)


def read(disk: Disk, directory: str) -> Vote | None:
    """The copy; None if there is none, as in logs of version 0.1.0, or if it is damaged. Raises OSError."""
    if NAME not in disk.list(directory):
        return None
    file = disk.open(join(directory, NAME))
    try:
        votes = [_decode_vote(file.pread(_VOTE.size, offset)) for offset in _OFFSETS]
        configurations = [_decode_configuration(file, offset + _CONFIGURATION_AT) for offset in _OFFSETS]
    finally:
        file.close()
    # After a crash in the middle of a write they may differ.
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
    """Replace all but the configuration durably: both copies at once, because a sector is written or not.

    Raises OSError.
    """
    fields = _VOTE.pack(_MAGIC, vote.term, vote.vote, vote.lacks_before, 0)[:_CHECKED]
    for offset in _OFFSETS:
        file.pwritev((fields, crc32(fields).to_bytes(4, "little")), offset)
    file.fdatasync()


def write_configuration(file: File, configuration: bytes) -> None:
    """Replace it durably, one copy after the other. Raises OSError."""
    if _SIZE.size + len(configuration) > _CONFIGURATION_BYTES_MAX:
        configuration = b""  # of hundreds of members: then it is not known
    for offset in _OFFSETS:
        file.pwritev((_SIZE.pack(len(configuration), crc32(configuration)), configuration), offset + _CONFIGURATION_AT)
        file.fdatasync()


def is_current(disk: Disk, directory: str) -> bool:
    """Whether no older version has used the log since this one has written the file. Raises OSError."""
    return PROOF_NAME in disk.list(directory)


def declare_current(disk: Disk, directory: str) -> None:
    """Call it once the whole file is current and durable. On a full disk nothing is proven. Raises OSError."""
    if is_current(disk, directory):
        return
    try:
        disk.open(join(directory, PROOF_NAME), create=True).close()
        disk.sync_directory(directory)
    except OSError as error:
        if not is_full(error):
            raise


def open_file(disk: Disk, directory: str) -> File | None:
    """The file, made if it is missing. None: the disk is too full for a new one. Raises OSError."""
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
