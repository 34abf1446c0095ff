"""Checks the folder and the results of a merge, and syncs a new result. Every function blocks, and none deletes."""

import errno
import os
import re
from typing import Final, Sequence

from raftkv.common.file_trees import is_disk_full, sync, tree
from raftkv.errors import InvalidRequest
from raftkv.locks.result_names import is_url, path_of
from raftkv.locks.result_parts import check_weights_exist, parts_of

_URL_AS_PATH: Final = re.compile(r"[a-z][a-z0-9+]+:[/\\]")
"""Such as s3:/bucket. A drive of Windows has only one letter."""


def existing_folder(folder: str) -> str:
    """Return the folder as an absolute path, or as the URL that it is."""
    if folder.startswith("file://"):
        raise InvalidRequest(f"give the folder {folder!r} as a path, so that its results are checked and synced")
    if is_url(folder):
        return folder
    if _URL_AS_PATH.match(folder):  # An earlier mistake may have created a local folder of that name.
        raise InvalidRequest(f"the folder {folder!r} looks like a URL that `Path` has shortened: give it as a string")
    if not os.path.isdir(folder):
        raise InvalidRequest(f"there is no folder {folder!r}: create or mount the one that all machines share")
    return os.path.join(os.getcwd(), folder) if ".." in folder else os.path.abspath(folder)  # ".." may follow a link


def existing_result(folder: str, key: bytes, name: str) -> str:
    """Return the path of the result that the pointer `key` names."""
    path = name if is_url(name) else path_of(folder, name)
    if not name or not (is_url(folder) or os.path.exists(path)):
        raise InvalidRequest(
            f"{os.fsdecode(key)!r} names {name!r}, which is not in {folder!r}: is that the shared folder? "
            "If the cluster was restored from a backup, that result may have been deleted since. Then copy it back, or "
            "delete the pointer and its records and merge all inputs again. To go on from a newer result instead, "
            "first run `raftkv put INPUT RESULT` for each input that was merged after the backup, or it would count "
            "twice, and then `raftkv put POINTER RESULT` and `raftkv del raftkv.results/POINTER`"
        )
    return path


def finish_result(result: str) -> list[str]:
    """Refuse a result that is known to be wrong, and make any other one durable. Returns the names of its parts."""
    if is_url(result):
        # `open` and `os.makedirs` take a URL for a relative path. An empty folder there proves nothing: a merge may
        # create it before it passes the URL to a library that knows object stores.
        if any(not os.path.isdir(path) for path in tree(result)):
            raise InvalidRequest(
                f"the merge has left files in the local path {os.path.abspath(result)!r} instead of {result!r}, so "
                "nothing was published: save to a temporary folder and upload that, or delete the local files after "
                "the upload"
            )
        return []
    folder, name = os.path.split(result)
    parts = parts_of(folder, name)
    if not (os.path.isfile(result) or (os.path.isdir(result) and os.listdir(result))):
        raise InvalidRequest(
            f"the merge has written nothing to {result!r}, so nothing was published{_advice_on_suffix(name, parts)}"
        )
    check_weights_exist(folder, name)
    paths = [path for each in (name, *parts) for path in tree(os.path.join(folder, each))]
    if not any(os.path.isfile(path) and os.path.getsize(path) for path in paths):
        _refuse_if_full(result)
    for path in [*paths, folder]:
        sync(path)
    return parts


def _advice_on_suffix(name: str, parts: Sequence[str]) -> str:
    """Some libraries append a suffix to a path that lacks it, as `numpy.save` does."""
    for part in parts:
        if part.startswith(f"{name}."):
            suffix = part.removeprefix(name)
            return (
                f". It has left {part!r}: if a library adds {suffix!r}, publish to a key whose name ends with that "
                "suffix"
            )
    return ""


def _refuse_if_full(result: str) -> None:
    """An empty result can be right. But Python ignores the error of a full disk when it closes a forgotten file."""
    if is_disk_full(os.path.dirname(result)):
        raise OSError(errno.ENOSPC, "the result is empty, and its disk is full", result)
