"""File names and retention in a folder of backups, as written by `raftkv snapshot save DIR`."""

import re
import time
from calendar import timegm
from contextlib import suppress
from functools import cache
from math import inf
from pathlib import Path
from typing import Callable

from raftkv.errors import RaftKVError
from raftkv.server.store.backup import PART_SUFFIX, BackupInfo, delete_abandoned, inspect

FILE_NAME = "raftkv-%Y-%m-%dT%H%M%SZ.rkv"
"""The name contains the time at which the backup began, in UTC."""
STALE_FILE_NAME = "raftkv-%Y-%m-%dT%H%M%SZ-stale.rkv"
"""The name of a backup made with --stale. --keep never deletes such a file."""
NAMES = re.compile(r"raftkv-\d{4}-\d\d-\d\dT\d{6}Z(-stale)?\.rkv")
PART_IDLE_SECONDS = 3600
"""A partial backup is deleted only if it has not been modified for this long.

The file's lock is not enough, because some file systems have no locks.
"""


def new_name(*, is_stale: bool) -> str:
    """The name for a backup that begins now."""
    return time.strftime(STALE_FILE_NAME if is_stale else FILE_NAME, time.gmtime())


def delete_old_parts(folder: Path) -> None:
    """Deletes the partial files that killed backup runs have left behind."""
    for part in folder.glob(f"*{PART_SUFFIX}"):
        with suppress(OSError):  # the file was just finished or cannot be deleted; neither may fail the new backup
            if NAMES.fullmatch(part.stem) and time.time() - part.stat().st_mtime > PART_IDLE_SECONDS:
                delete_abandoned(str(part))


def delete_expired(
    new: Path,
    cluster_id: int,
    revision: int,
    keep_seconds: float,
    on_deleted: Callable[[Path], object] = lambda file: None,
    newest: int = 0,
) -> dict[Path, str]:
    """Deletes the expired backups in the folder of `new` that a more recent backup of the same cluster supersedes.

    `cluster_id` and `revision` describe the backup `new`. The `newest` most recent backups of the cluster, counting
    `new`, never expire. Returns the expired files that were kept, each with the reason; of another cluster, only its
    newest one. Raises OSError if a file cannot be deleted.
    """

    @cache
    def latest() -> BackupInfo:
        return inspect(str(new))

    kept: dict[Path, str] = {}
    own: dict[int, dict[Path, BackupInfo]] = {}
    foreign: set[int] = set()
    spared = 1
    for file in _backups(new.parent):
        is_expired = _is_expired(file, keep_seconds)
        if file == new or not (is_expired or spared < newest):
            continue  # reading a file verifies all of it, so only those are read that matter
        try:
            info = inspect(str(file))
            is_own = info.cluster_id == cluster_id or _is_of_predecessor(file, info, latest())
        except (RaftKVError, OSError) as error:
            if is_expired:
                kept[file] = str(error)
            continue
        if is_own and spared < newest:
            spared += 1
        elif is_own:
            own.setdefault(info.cluster_id, {})[file] = info
        elif is_expired and info.cluster_id not in foreign:
            foreign.add(info.cluster_id)
            kept[file] = (
                f"it is of another cluster ({info.cluster_name!r}, id {info.cluster_id:x}), whose backups all stay"
            )
    for its_id, backups in own.items():
        _, last = max((info.revision, file) for file, info in backups.items())
        for file, info in reversed(backups.items()):
            if its_id == cluster_id and info.revision > revision:
                kept[file] = f"it has revision {info.revision}, and the new backup only {revision}"
            elif its_id != cluster_id and file == last:
                kept[file] = f"it is the last such backup from before a restore or a recovery (cluster id {its_id:x})"
            else:
                file.unlink(missing_ok=True)
                on_deleted(file)
    return kept


def _is_of_predecessor(file: Path, info: BackupInfo, latest: BackupInfo) -> bool:
    """Whether the file is a backup of the cluster of `latest` from before a restore or a recovery, which change its id.

    The name alone does not tell, because unrelated clusters may have the same one. The recorded id alone does not
    either: a copy that was restored for a test has the original as its predecessor, and the original keeps running.
    """
    return info.cluster_name == latest.cluster_name and any(
        each.cluster_id == info.cluster_id and _saved_at(file) * 1_000_000 <= each.ended_us
        for each in latest.predecessors
    )


def make_room(
    folder: Path, cluster_id: int, keep_seconds: float, on_deleted: Callable[[Path], object], newest: int = 0
) -> None:
    """Deletes expired backups before a new one is saved. The cluster's newest intact one takes its place.

    So that one stays, however old it is, and nothing is deleted if there is none. Raises as `delete_expired`.
    """
    for file in _backups(folder):
        try:
            info = inspect(str(file))
        except (RaftKVError, OSError):
            continue
        if info.cluster_id == cluster_id:
            delete_expired(file, cluster_id, info.revision, keep_seconds, on_deleted, newest)
            return


def _backups(folder: Path) -> list[Path]:
    """The files whose names match FILE_NAME, newest first."""
    # With a retention of -inf, every backup counts as expired.
    return [file for file in sorted(folder.iterdir(), reverse=True) if _is_expired(file, -inf)]


def _is_expired(file: Path, keep_seconds: float) -> bool:
    """Whether the file is a backup older than `keep_seconds`. False if its name does not match FILE_NAME."""
    try:
        saved_at = _saved_at(file)
    except ValueError:
        return False
    # strptime also accepts numbers without their leading zeros.
    is_ours = bool(NAMES.fullmatch(file.name)) and file.is_file() and not file.is_symlink()
    return is_ours and time.time() - saved_at > keep_seconds


def _saved_at(file: Path) -> int:
    """The Unix time in the name of a backup. Raises ValueError for another name."""
    return timegm(time.strptime(file.name, FILE_NAME))
