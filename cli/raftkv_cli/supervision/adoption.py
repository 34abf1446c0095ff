"""Makes this process the parent of its orphaned descendants, on Linux."""

import os
import sys
from typing import Final

PR_SET_CHILD_SUBREAPER: Final = 36


def prctl(option: int, value: int) -> bool:
    """Sets an option of this process with prctl(2). Returns whether that succeeded; always False except on Linux."""
    if not sys.platform.startswith("linux"):
        return False
    import ctypes

    return bool(ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) == 0)


def adopt_orphans() -> bool:
    return os.path.isdir("/proc/self") and prctl(PR_SET_CHILD_SUBREAPER, 1)
