"""The file `damaged/found`: one line for each damage that a member has found in its data.

The lines stay until an operator deletes the file. Repaired damage is listed too, because a disk or memory that has
returned wrong data will do so again.
"""

import contextlib
import time
from pathlib import Path
from typing import Final

from raftkv.wire.causes import cause_of_note

FOLDER: Final = "damaged"
NAME: Final = "found"
LINES_MAX: Final = 100
DAY_S: Final = 86_400
_TIME: Final = "%Y-%m-%dT%H:%M:%SZ"


def note(directory: Path, text: str) -> None:
    """Add a line to `damaged/found` in the data directory. If the disk is full, the damage is only logged."""
    when = time.strftime(_TIME, time.gmtime())
    lines = [*read(directory), f"{when} {text}"][-LINES_MAX:]
    with contextlib.suppress(OSError):
        (directory / FOLDER).mkdir(mode=0o700, exist_ok=True)
        (directory / FOLDER / NAME).write_text("\n".join(lines) + "\n")


def is_noted(directory: Path, text: str) -> bool:
    """Whether this damage is already listed in the file `damaged/found`."""
    return any(line.partition(" ")[2] == text for line in read(directory))


def read(directory: Path) -> list[str]:
    """The lines of the file `damaged/found`, oldest first."""
    try:
        return (directory / FOLDER / NAME).read_text(errors="replace").splitlines()
    except OSError:
        return []


def recent(directory: Path, cause: str) -> int:
    """Count the lines in `damaged/found` that are from the last 24 hours and have this cause."""
    since = time.strftime(_TIME, time.gmtime(time.time() - DAY_S))
    return sum(line > since and cause_of_note(line) == cause for line in read(directory))
