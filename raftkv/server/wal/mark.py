"""The mark of a member that may lack entries that it has acknowledged, because its log was damaged.

The mark is a term, `lacks_before`. The member neither votes nor starts elections until its log has an entry of that
term or a later one (raft/state.py). Then the mark is deleted.

The mark is an empty file with the term in its name, and it is named like a segment with the highest possible number. So
no version can overlook it: older ones miss the segments in between. Version 0.1.0 stops at that, and 0.3.0 takes it for
damage and gives up its vote, too.
"""

from os.path import join
from typing import Final

from raftkv.common.units import Term
from raftkv.server.wal.disk import Disk
from raftkv.server.wal.segment import parse_name, segment_name

SEQUENCE: Final = 2**64 - 1


def read(disk: Disk, directory: str) -> Term:
    """The mark; 0 if there is none. Raises OSError."""
    return max(_terms(disk, directory), default=0)


def write(disk: Disk, directory: str, lacks_before: Term) -> None:
    """Replace the mark durably; 0 deletes it. Raises OSError."""
    terms = _terms(disk, directory)
    if lacks_before:
        if lacks_before not in terms:
            disk.open(join(directory, segment_name(SEQUENCE, lacks_before)), create=True).close()
        disk.sync_directory(directory)  # before the old one goes; also if an earlier process has not got that far
    for term in terms:
        if term != lacks_before:
            disk.unlink(join(directory, segment_name(SEQUENCE, term)))
            disk.sync_directory(directory)


def _terms(disk: Disk, directory: str) -> list[Term]:
    names = [parse_name(name) for name in disk.list(directory)]
    return [name[1] for name in names if name is not None and name[0] == SEQUENCE]
