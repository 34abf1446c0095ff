"""Makes a child process end with its parent, even if the parent is killed (Linux: PR_SET_PDEATHSIG).

The child sets this itself when it starts, because running code between fork and exec is unsafe in a parent with
threads. An environment variable has the parent's pid, so that the child notices if the parent has already ended.
"""

import os
import signal
import sys
from pathlib import Path

import raftkv
import raftkv_cli

VARIABLE = "RAFTKV_LIFELINE_PID"
PR_SET_PDEATHSIG = 1


def environment() -> dict[str, str]:
    """Returns variables for the child: this process's pid, and an import path in case raftkv is not installed."""
    roots = {str(Path(package.__file__ or "").parent.parent) for package in (raftkv, raftkv_cli)}
    path = os.pathsep.join([*sorted(roots), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {VARIABLE: str(os.getpid()), "PYTHONPATH": path}


def end_with_parent() -> None:
    """Called in the child: it gets SIGTERM when the parent ends.

    Does nothing without the variable, or on other systems than Linux.
    """
    parent = os.environ.pop(VARIABLE, "")
    if not parent or not sys.platform.startswith("linux"):
        return
    import ctypes

    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if str(os.getppid()) != parent:
        os.kill(os.getpid(), signal.SIGTERM)
