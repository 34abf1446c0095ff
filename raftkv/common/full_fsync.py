"""The sync that makes a file durable on macOS. Members and clients both need it."""

import errno
import os
from typing import Final

_F_FULLFSYNC: Final = 51  # from macOS's sys/fcntl.h


def full_fsync(descriptor: int) -> None:
    """On macOS, fsync and O_DSYNC leave the data in the drive's cache. F_FULLFSYNC also flushes that cache."""
    import fcntl  # Windows lacks it.

    try:
        fcntl.fcntl(descriptor, _F_FULLFSYNC)
    except OSError as error:
        # Some file systems, such as network shares, lack the command. After any other error, a second sync could report
        # success for data that is lost.
        if error.errno not in (errno.ENOTSUP, errno.ENOTTY):
            raise
        os.fsync(descriptor)
