"""The system calls of a member that need Linux, each with its substitute on macOS.

The substitutes are for development clusters. They follow Apple's fcntl(2), getrlimit(2) and fd(4). What has no
substitute is left out where it is used: control groups, the time slice, and other figures from /proc.

All functions raise OSError.
"""

import errno
import fcntl
import os
import resource
import struct
import sys
from typing import Final

from raftkv.common.full_fsync import full_fsync

IS_LINUX: Final = sys.platform == "linux"
HAS_PWRITEV: Final = hasattr(os, "pwritev")  # A Python that was built for macOS 10 lacks it.

# macOS counts page faults only for the whole process. That count includes those of the calling thread.
RUSAGE_THREAD: Final[int] = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)

# These two constants are from macOS's sys/fcntl.h and sys/syslimits.h.
_F_RDAHEAD: Final = 45
OPEN_MAX: Final = 10_240

# These three constants are FS_IOC_GETFLAGS, FS_IOC_SETFLAGS and FS_NOCOW_FL from linux/fs.h.
_GET_FLAGS: Final = 0x80086601
_SET_FLAGS: Final = 0x40086602
_NO_COPY_ON_WRITE: Final = 0x00800000


def fsync(descriptor: int) -> None:
    """Make a file or a directory durable."""
    if IS_LINUX:
        os.fsync(descriptor)
    else:
        full_fsync(descriptor)


def fdatasync(descriptor: int) -> None:
    """Make the content and the size of a file durable."""
    if IS_LINUX:
        os.fdatasync(descriptor)
    else:
        full_fsync(descriptor)


def finish_dsync_writes(descriptor: int) -> None:
    """Make durable what was written to this file with O_DSYNC. On Linux, it is durable already."""
    if not IS_LINUX:
        full_fsync(descriptor)


def preallocate(descriptor: int, size_bytes: int) -> None:
    """Extend a shorter file to this size with zeros, and reserve its blocks.

    On macOS, the free space is only checked. APFS is copy-on-write, so reserved blocks would not guarantee a write.
    """
    if IS_LINUX:
        os.posix_fallocate(descriptor, 0, size_bytes)
    elif (missing_bytes := size_bytes - os.fstat(descriptor).st_size) > 0:
        disk = os.fstatvfs(descriptor)
        if missing_bytes > disk.f_bavail * disk.f_frsize:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.ftruncate(descriptor, size_bytes)


def disable_read_ahead(descriptor: int) -> None:
    """Make reads through this descriptor load only the pages that they ask for."""
    if IS_LINUX:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    else:
        fcntl.fcntl(descriptor, _F_RDAHEAD, 0)


def disable_copy_on_write(directory: int) -> None:
    """Make btrfs overwrite the new files of this open directory in place. macOS has no such flag."""
    if IS_LINUX:
        flags = struct.unpack("l", fcntl.ioctl(directory, _GET_FLAGS, bytes(struct.calcsize("l"))))[0]
        if not flags & _NO_COPY_ON_WRITE:
            fcntl.ioctl(directory, _SET_FLAGS, struct.pack("l", flags | _NO_COPY_ON_WRITE))


def open_unwritable() -> int:
    """Open a descriptor on which every write fails."""
    if IS_LINUX:
        return os.open("/dev/full", os.O_WRONLY | os.O_CLOEXEC)
    return os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)


def count_open_files() -> int:
    """The number of file descriptors that this process has open."""
    return len(os.listdir("/proc/self/fd" if IS_LINUX else "/dev/fd"))


def open_files_max() -> int:
    """The highest soft limit of open files that this process can set."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if IS_LINUX or soft == hard:
        return hard
    # macOS starts with a soft limit of 256 and no hard limit, but may refuse a soft limit above OPEN_MAX.
    return max(soft, OPEN_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_MAX))
