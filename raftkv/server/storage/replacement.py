"""Replaces all data of a data directory with new data that was built inside it.

The directory is often a mount point below a read-only parent, so it cannot be renamed. Its files and subfolders are
renamed one by one instead. The commit point comes first: the folder with the new data is renamed to `replacement-N`.
After a crash beyond that point, the next process that opens the directory completes the replacement.
"""

import os
import shutil
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError
from raftkv.server.wal.disk import RealDisk

BUILDING_NAME: Final = "building.tmp"
_READY_NAME: Final = "replacement-"
_OLD_NAME: Final = "before-recovery-"
_FOLDERS: Final = ("wal", "store", "snapshots")
_FILES: Final = ("peers.json", "member.json")
# The names that a data directory may contain before a member is created in it. The leftovers of a recovery are not
# listed here.
ENTRIES: Final = frozenset({*_FOLDERS, *_FILES, "LOCK", "joining.json", "lost+found"})


def check_replaceable(path: Path) -> None:
    """Raise ConfigError if a subfolder is a mount point, which cannot be renamed."""
    for name in _FOLDERS:
        if os.path.ismount(path / name):
            raise ConfigError(
                f"{path / name} is a mount point: copy the data directory to one file system and repair the copy"
            )


def begin_replacement(path: Path) -> Path | None:
    """Replace the old data with the complete new data in BUILDING_NAME. The caller has locked the directory.

    Returns where the old data is; None if there was none.
    """
    number = 1
    while _outside(path, number).exists() or (path / f"{_OLD_NAME}{number}").exists():
        number += 1
    ready = path / f"{_READY_NAME}{number}"
    os.rename(path / BUILDING_NAME, ready)
    RealDisk().sync_directory(str(path))
    finish_replacement(path)
    give_to_owner(path)
    old = path / f"{_OLD_NAME}{number}"
    if not old.exists():
        return None
    try:
        os.rename(old, _outside(path, number))
    except OSError:
        return old  # The old data stays inside the data directory, which is a mount point or has a read-only parent.
    return _outside(path, number)


def check_no_replacement(path: Path) -> None:
    """Raise ConfigError if a replacement has begun, because the directory then has a mix of old and new data."""
    if any(path.glob(f"{_READY_NAME}*")):
        raise ConfigError(f"a restore or a recovery of {path} was interrupted: start the member, which completes it")


def finish_replacement(path: Path) -> None:
    """Complete a replacement that has begun. It can be repeated after a crash at any moment."""
    for ready in path.glob(f"{_READY_NAME}*"):
        old = path / f"{_OLD_NAME}{ready.name.removeprefix(_READY_NAME)}"
        old.mkdir(mode=0o700, exist_ok=True)
        for name in _FOLDERS:
            if (ready / name).exists():
                if (path / name).exists():
                    os.rename(path / name, old / name)
                os.rename(ready / name, path / name)
        for name in _FILES:  # Files are replaced atomically, so that member.json is never missing.
            if (ready / name).exists():
                if (path / name).exists() and not (old / name).exists():
                    shutil.copy2(path / name, old / name)
                os.replace(ready / name, path / name)
        for directory in (ready, old, path):
            RealDisk().sync_directory(str(directory))
        if not ((old / "member.json").exists() or any(old.glob("wal/*.wal")) or any(old.glob("store/*.lmdb"))):
            shutil.rmtree(old)  # The replaced directory held no member's data, so there is nothing to keep.
        shutil.rmtree(ready)


def give_to_owner(path: Path) -> None:
    """As root, chown all files to the directory's owner, because the member may run as that user."""
    owner = path.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        return
    for folder, folders, files in os.walk(path):
        for name in (*folders, *files):
            os.chown(os.path.join(folder, name), owner.st_uid, owner.st_gid, follow_symlinks=False)


def _outside(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{_OLD_NAME}{number}")
