"""LMDB's lock file: prepared so that writing to it can never fail.

LMDB writes to this file through a memory map, also in every commit. If the file system has no room for the page at that
moment, the process is killed by SIGBUS. So the blocks are reserved before LMDB opens the file. File systems that write
to a new place each time (btrfs, ZFS) or keep no blocks (tmpfs, overlay) need room even then. There the file is in
/dev/shm, and a link leads to it.
"""

import errno
import os
import secrets
from typing import Final

LOCK_SUFFIX: Final = "-lock"  # LMDB names the file after the store's file, with this suffix
_BYTES: Final = 8192  # 126 readers of 64 bytes
_MEMORY_DIRECTORY: Final = "/dev/shm"


def prepare_lock_file(store_path: str) -> None:
    """Call it before LMDB opens the store for writing. Raises OSError."""
    path = store_path + LOCK_SUFFIX
    if not _rewrites_in_place(os.path.dirname(path) or ".") and _link_to_memory(path):
        return
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        _reserve(file)
    finally:
        os.close(file)


def remove_lock_file(store_path: str) -> None:
    """Delete the lock file: another store file has taken the place of the one that it belongs to.

    LMDB finds the newest state of a store through the lock file while another process has it open, and would read the
    wrong one. Such a process keeps the deleted files, which belong together.
    """
    path = store_path + LOCK_SUFFIX
    _unlink(_target_of(path))
    _unlink(path)


def release_lock_file(store_path: str) -> None:
    """After the store was closed: free the memory. A lock file on the disk stays."""
    if _target_of(store_path + LOCK_SUFFIX):
        remove_lock_file(store_path)


def _rewrites_in_place(directory: str) -> bool:
    """File systems on a block device of their own do; the others have the device number 0."""
    return os.major(os.stat(directory).st_dev) != 0


def _link_to_memory(path: str) -> bool:
    """Returns False where there is no such memory."""
    if os.path.exists(_target_of(path)):
        return True  # another process may have the store open: it must see this process's transactions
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
    """Writes zeros instead of reserving blocks only, because that needs no room later on any file system."""
    size_bytes = os.fstat(file).st_size
    try:
        if size_bytes < _BYTES:
            os.pwrite(file, bytes(_BYTES - size_bytes), size_bytes)
        os.posix_fallocate(file, 0, _BYTES)
    except OSError:
        if not size_bytes:
            raise
        os.ftruncate(file, size_bytes)  # on a full disk, a file that was in use will do


def _target_of(path: str) -> str:
    """Where the link leads; empty if there is none."""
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
