"""Deletes the results that a history has condemned, and finds the symbolic links that forbid a deletion.

Every function blocks. The folder is listed only to find links, and never to find something to delete.
"""

import errno
import os
import shutil
import stat
from contextlib import suppress
from typing import Final, Iterator, Sequence

from raftkv.client.sansio.debug_log import warn
from raftkv.locks.result_names import stem_of

_SQLITE_SUFFIXES: Final = ("-journal", "-shm", "-wal")
"""These files belong to a database, although SQLite also creates them for a mere reader."""


def delete_results(folder: str, names: Sequence[str]) -> None:
    """Delete these results and parts. A failure only logs a warning.

    A symbolic link in `folder` to a result, or to one of its parts, spares all of them.
    """
    names = [name for name in names if has_remains(folder, name)]
    try:
        pinned = set(map(stem_of, _pinned_names(folder))) if names else set()
    except OSError as error:
        warn("could not look for symbolic links, so no old result is deleted before this merge: %s", error)
        return
    for name in names:
        if stem_of(name) not in pinned:
            try:
                for suffix in (*_SQLITE_SUFFIXES, ""):
                    _delete(*_paths(folder, name + suffix))
            except OSError as error:
                left = next(filter(os.path.lexists, _paths(folder, name)), name)
                warn("could not delete %s, and will try again before the next merge: %s", left, error)


def has_remains(folder: str, name: str) -> bool:
    """Whether the result exists, or a part of it whose deletion was interrupted."""
    return any(map(os.path.lexists, _paths(folder, name)))


def needs_neighbours(folder: str, name: str) -> bool:
    """Whether a result may need other files of the folder, because of a symbolic link.

    A link that leads nowhere counts too, because it may be for a machine that mounts the folder elsewhere.
    """
    root = os.path.join(os.path.realpath(folder), "")
    for link in _links(os.path.join(folder, name)):
        inside = [target.removeprefix(root) for target in _targets(link) if f"{target}{os.sep}".startswith(root)]
        if not os.path.exists(link) or any(path.split(os.sep)[0] != name for path in inside):
            return True
    return False


def _paths(folder: str, name: str) -> tuple[str, str]:
    """Where a result is, and where a result that is a folder is while it is deleted."""
    return os.path.join(folder, name), os.path.join(folder, f".{name}.deleted")


def _delete(path: str, hidden: str) -> None:
    """A folder is renamed first. So if a reader still finds it after reading, it has read all of it."""
    with suppress(FileNotFoundError):  # A former holder of the lock may be deleting the same files.
        if os.path.lexists(hidden):
            _delete_folder(hidden)
    with suppress(FileNotFoundError):
        if os.path.islink(path) or not os.path.isdir(path):
            os.unlink(path)
            return
        try:
            os.rename(path, hidden)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            hidden = path  # The disk has no room even for another name.
        _delete_folder(hidden)


def _delete_folder(path: str) -> None:
    try:
        shutil.rmtree(path)
    except PermissionError:
        # A merge may make its result read-only, to protect it from later merges. Only the folders are made writable,
        # because a file can be a hard link to that of a kept result.
        for folder, _, _ in os.walk(path):
            with suppress(PermissionError):  # It belongs to another account.
                os.chmod(folder, os.stat(folder).st_mode | stat.S_IRWXU)
        shutil.rmtree(path)


def _pinned_names(folder: str) -> set[str]:
    """Every part of every link's target. So a link also counts if it is for another mount point of the folder."""
    with os.scandir(folder) as entries:
        links = [entry.path for entry in entries if entry.is_symlink()]
    return {part for link in links for target in _targets(link) for part in target.split(os.sep)}


def _links(path: str) -> Iterator[str]:
    if os.path.islink(path):
        yield path
    elif os.path.isdir(path):
        for entry in list(os.scandir(path)):
            if not entry.is_file(follow_symlinks=False):
                yield from _links(entry.path)


def _targets(link: str) -> list[str]:
    """Where the link leads in one step, and in the end."""
    try:
        parent, name = os.path.split(os.path.join(os.path.dirname(link), os.readlink(link).rstrip(os.sep)))
    except FileNotFoundError:  # It was deleted meanwhile.
        return []
    return [os.path.normpath(os.path.join(os.path.realpath(parent), name)), os.path.realpath(link)]
