"""Lists, checks and syncs what a user's function has written, before it becomes a result or a checkpoint."""

import errno
import os
import sys
from typing import Iterator

from raftkv.common.full_fsync import full_fsync


def tree(path: str) -> Iterator[str]:
    """The files and folders at a path, each folder after its content. Links inside it are left out."""
    for entry in list(os.scandir(path)) if os.path.isdir(path) else ():
        if entry.is_dir(follow_symlinks=False) or entry.is_file(follow_symlinks=False):
            yield from tree(entry.path)
    if os.path.exists(path):
        yield path


def sync(path: str) -> None:
    """Make a file, or the names in a folder, survive a power failure."""
    is_windows = sys.platform == "win32"  # It syncs only files, and only those that are open for writing.
    if is_windows and os.path.isdir(path):
        return
    descriptor = os.open(path, os.O_RDWR if is_windows else os.O_RDONLY)
    try:
        (full_fsync if sys.platform == "darwin" else os.fsync)(descriptor)
    except OSError as error:
        # Old CIFS and some FUSE file systems cannot sync a folder. A refusal would prevent any save there.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP) or not os.path.isdir(path):
            raise
    finally:
        os.close(descriptor)


def is_disk_full(folder: str) -> bool:
    """Whether a write of one byte fails there for lack of space. Only a write sees a quota."""
    import tempfile

    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as probe:
            probe.write(b"x")
    except OSError as error:
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return False
