"""The parts of a result: files that its merge has written beside it, as ONNX writes its weights to NEW.data.

A file counts as a part only if it is named after the result, and exists before that name is published. Nobody but the
merge can have made such a file. Every function blocks, and none deletes.
"""

import mmap
import os
import re
from contextlib import suppress
from typing import Final, Mapping, Sequence

from raftkv.errors import InvalidRequest
from raftkv.locks.result_names import stem_of

_PUBLISH_A_FOLDER: Final = "Publish a folder: let the merge make the new path a folder, and write all its files there"
_TELLING_BYTES_MIN: Final = 8
_ONNX_LOCATION: Final = b"\x08location\x12"
"""A shorter name can occur in a large result by chance. It counts only after this and its length, as ONNX stores it."""
_ONNX_BEGINNING: Final = b"\x08"
_GRAPH_BYTES_MAX: Final = 64 * 1024 * 1024
"""A larger file has its weights inside."""


def parts_of(folder: str, name: str) -> list[str]:
    stem = stem_of(name)
    return sorted(each for each in os.listdir(folder) if each != name and _begins_with(each, stem))


def _begins_with(name: str, stem: str) -> bool:
    return name.removeprefix(".").startswith(stem)


def check_weights_exist(folder: str, name: str) -> None:
    """Refuse a graph of ONNX without the file of its weights, which a copy of the graph alone would leave."""
    path = os.path.join(folder, name)
    if not os.path.isfile(path) or os.path.getsize(path) > _GRAPH_BYTES_MAX:
        return
    with open(path, "rb") as file:
        graph = file.read() if file.read(1) == _ONNX_BEGINNING else b""
    for found in re.finditer(re.escape(_ONNX_LOCATION) + rb"([\x01-\x7f])", graph):
        weights = os.fsdecode(graph[found.end() : found.end() + ord(found[1])])
        if not os.path.exists(os.path.join(folder, weights)):
            raise InvalidRequest(
                f"the result has its weights in {weights!r}, which is not in {folder!r}, so nothing was published. "
                + _PUBLISH_A_FOLDER
            )


def file_times(folder: str) -> dict[str, int]:
    """The time of the last change of each file."""
    found = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):  # Another program has deleted it meanwhile.
                if entry.is_file(follow_symlinks=False):
                    found[entry.name] = entry.stat().st_mtime_ns
    return found


def check_stands_alone(folder: str, name: str, before: Mapping[str, int], earlier_parts: Sequence[str]) -> None:
    """Refuse a result that names a file which `keep` could not delete with it, or would delete before it.

    `before` is what `file_times` has returned before the merge. A file that has changed since may be anybody's, so it
    counts only if the result has its name.
    """
    path, stem = os.path.join(folder, name), stem_of(name)
    if not os.path.isfile(path):
        return
    changed = [each for each, time in file_times(folder).items() if before.get(each) != time]
    needed = _first_named_in(path, [*(each for each in changed if not _begins_with(each, stem)), *earlier_parts])
    if needed in earlier_parts:
        raise InvalidRequest(
            f"the result refers to {needed!r}, which `keep` would delete with the previous result, so nothing was "
            f"published. {_PUBLISH_A_FOLDER}"
        )
    if needed:
        raise InvalidRequest(
            f"the result refers to {needed!r} beside it, which `keep` cannot delete with the result, so nothing was "
            f"published, and that file stays. {_PUBLISH_A_FOLDER}. If the result does not need that file, write it "
            "elsewhere"
        )


def _first_named_in(path: str, names: Sequence[str]) -> str:
    if not (names and os.path.getsize(path)):
        return ""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return next((each for each in names if content.find(_as_reference(os.fsencode(each))) >= 0), "")


def _as_reference(name: bytes) -> bytes:
    return name if len(name) >= _TELLING_BYTES_MIN else _ONNX_LOCATION + bytes([len(name)]) + name
