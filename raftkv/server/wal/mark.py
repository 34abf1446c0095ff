"""The no-vote mark, which is set on a member whose damaged log may lack entries that it has acknowledged.

The mark is a term, `lacks_before`. The member neither votes nor starts elections until its log has an entry of that
term or a later one (raft/state.py). Then the mark is deleted.

The mark is an empty file with the term in its name. It is named like a segment with the highest possible number.
"""

from os.path import join
from typing import Final

from raftkv.common.units import Term
from raftkv.server.wal.disk import Disk
from raftkv.server.wal.segment import parse_name, segment_name

SEQUENCE: Final = 2**64 - 1


def read(disk: Disk, directory: str) -> Term:
    """The term of the no-vote mark, or 0 if there is no mark file. Raises OSError."""
    return max(_terms(disk, directory), default=0)


def write(disk: Disk, directory: str, lacks_before: Term) -> None:
    """Durably replace the file of the no-vote mark; a term of 0 deletes it. Raises OSError."""
    terms = _terms(disk, directory)
    if lacks_before:
        if lacks_before not in terms:
            disk.open(join(directory, segment_name(SEQUENCE, lacks_before)), create=True).close()
        # The new mark file must be durable before the old one is deleted. The sync is needed even if the file exists,
        # because an earlier process may have crashed before its sync.
        disk.sync_directory(directory)
    for term in terms:
        if term != lacks_before:
            disk.unlink(join(directory, segment_name(SEQUENCE, term)))
            disk.sync_directory(directory)


def _terms(disk: Disk, directory: str) -> list[Term]:
    names = [parse_name(name) for name in disk.list(directory)]
    return [name[1] for name in names if name is not None and name[0] == SEQUENCE]
