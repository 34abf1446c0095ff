"""LMDB's lock file: prepared so that writing to it can never fail.

LMDB writes to this file through a memory map, also in every commit. If the file system has no room for the page at that
moment, the process is killed by SIGBUS. So the blocks are reserved before LMDB opens the file. File systems that write
to a new place each time (btrfs, ZFS) or keep no blocks (tmpfs, overlay) need room even then. On those, the lock file is
a symbolic link to a file in /dev/shm.
"""

import errno
import os
import secrets
from typing import Final

from raftkv.server.support import system_calls

LOCK_SUFFIX: Final = "-lock"  # LMDB names the file after the store's file, with this suffix
_BYTES: Final = 8192  # The file has room for 126 reader slots of 64 bytes.
_MEMORY_DIRECTORY: Final = "/dev/shm"


def prepare_lock_file(store_path: str) -> None:
    """Create the lock file and reserve its space. Call it before LMDB opens the store for writing. Raises OSError."""
    path = store_path + LOCK_SUFFIX
    if not _rewrites_in_place(os.path.dirname(path) or ".") and _link_to_memory(path):
        return
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        _reserve(file)
    finally:
        os.close(file)


def remove_lock_file(store_path: str) -> None:
    """Delete the lock file, because the store file that it belongs to is replaced by another.

    The lock file holds the number of the newest transaction, and is not reset while another process has the old store
    open. With that number, LMDB would read the wrong state of the new store. The other process is not harmed: it keeps
    using the deleted store file and the deleted lock file.
    """
    path = store_path + LOCK_SUFFIX
    _unlink(_target_of(path))
    _unlink(path)


def release_lock_file(store_path: str) -> None:
    """Delete a lock file in /dev/shm after the store was closed, to free its memory. A lock file on disk stays."""
    if _target_of(store_path + LOCK_SUFFIX):
        remove_lock_file(store_path)


def _rewrites_in_place(directory: str) -> bool:
    """Whether the file system overwrites blocks in place.

    Those that do not (btrfs, ZFS, tmpfs, overlay) report the major device number 0.
    """
    return os.major(os.stat(directory).st_dev) != 0


def _link_to_memory(path: str) -> bool:
    """Make `path` a link to a lock file in /dev/shm. Returns False if that is not possible."""
    if os.path.exists(_target_of(path)):
        # The existing file is kept: another process may have the store open, and must see this process's transactions.
        return True
    target = os.path.join(_MEMORY_DIRECTORY, f"raftkv-{secrets.token_hex(8)}{LOCK_SUFFIX}")
    try:
        file = os.open(target, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return False
    try:
        _reserve(file)
        _unlink(path)
        os.symlink(target, path)
    except OSError:
        os.unlink(target)
        return False
    finally:
        os.close(file)
    return True


def _reserve(file: int) -> None:
    """Allocate the lock file by writing zeros. After fallocate alone, the first write can still need space."""
    size_bytes = os.fstat(file).st_size
    try:
        if size_bytes < _BYTES:
            os.pwrite(file, bytes(_BYTES - size_bytes), size_bytes)
        system_calls.preallocate(file, _BYTES)
    except OSError:
        if not size_bytes:
            raise
        # The disk is full. A lock file that was used before is still usable at its old size.
        os.ftruncate(file, size_bytes)


def _target_of(path: str) -> str:
    """The target of the link if it is in /dev/shm, otherwise empty."""
    try:
        target = os.readlink(path)
    except OSError:
        return ""
    return target if os.path.dirname(target) == _MEMORY_DIRECTORY else ""


def _unlink(path: str) -> None:
    try:
        if path:
            os.unlink(path)
    except FileNotFoundError:
        pass
