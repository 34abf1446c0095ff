"""Files of the kernel below /proc and /sys, see proc(5)."""

import os
import re
from typing import Final, Iterator, NamedTuple

_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


def read_text(path: str) -> str | None:
    """The content of a file, or None if it does not exist or cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return os.fsdecode(file.read())  # The names of mount points can contain any bytes.
    except OSError:
        return None


class Mount(NamedTuple):
    """A mounted file system. `root` is the directory of that file system that is visible at `point`."""

    root: str
    point: str
    type: str
    options: tuple[str, ...]  # These are the superblock options, not the per-mount options.


def mounts_in(mountinfo: str) -> Iterator[Mount]:
    """The lines of /proc/self/mountinfo. A later mount hides an earlier one at the same point."""
    for line in mountinfo.split("\n"):
        mounted, separator, described = line.partition(" - ")
        fields, described_fields = mounted.split(" "), described.split(" ")
        if separator and len(fields) >= 5 and described_fields[0]:
            root, point = (_unescaped(field) for field in fields[3:5])
            yield Mount(root, point, described_fields[0], tuple(described_fields[-1].split(",")))


def _unescaped(field: str) -> str:
    """Decode a mountinfo field. The kernel writes spaces, tabs, line breaks and backslashes as octal escapes."""
    return _ESCAPED.sub(lambda found: chr(int(found[1], 8)), field)
