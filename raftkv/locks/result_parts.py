"""The parts of a result: files that its merge has written beside it, as ONNX writes its weights to NEW.data.

A file counts as a part only if it is named after the result, and exists before that name is published. Nobody but the
merge can have made such a file. Every function blocks, and none deletes.
"""

import mmap
import os
from contextlib import suppress
from typing import Final, Iterable, Mapping, Sequence

from raftkv.errors import InvalidRequest
from raftkv.locks.result_names import stem_of

_TELLING_BYTES_MIN: Final = 8
"""A shorter name can occur in a large result by chance."""


def parts_of(folder: str, name: str) -> list[str]:
    stem = stem_of(name)
    return sorted(each for each in os.listdir(folder) if each != name and each.removeprefix(".").startswith(stem))


def other_files(folder: str) -> dict[str, int]:
    """The files that are not named after any result, each with the time of its last change."""
    found = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # Another program has deleted it meanwhile.
                if not stem_of(entry.name) and entry.is_file(follow_symlinks=False):
                    found[entry.name] = entry.stat().st_mtime_ns
    return found


def check_stands_alone(folder: str, name: str, before: Mapping[str, int], earlier_parts: Sequence[str]) -> None:
    """Refuse a result that names a file which `keep` could not delete with it, or would delete before it.

    `before` is what `other_files` has returned before the merge. A file that has changed since may be anybody's, so it
    counts only if the result has its name.
    """
    changed = [each for each, time in other_files(folder).items() if before.get(each) != time]
    needed = _first_named_in(os.path.join(folder, name), [*changed, *earlier_parts])
    if needed:
        fate = "would delete with the previous result" if needed in earlier_parts else "cannot delete with the result"
        raise InvalidRequest(
            f"the result refers to {needed!r} beside it, which `keep` {fate}, so nothing was published. Publish a "
            "folder: let the merge create the new path as a folder, and write all files of the result into it"
        )


def _first_named_in(path: str, names: Iterable[str]) -> str:
    telling = [each for each in names if len(os.fsencode(each)) >= _TELLING_BYTES_MIN]
    if not (telling and os.path.isfile(path) and os.path.getsize(path)):
        return ""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return next((each for each in telling if content.find(os.fsencode(each)) >= 0), "")
