"""Makes a child process exit with its parent, even if the parent is killed.

Linux has PR_SET_PDEATHSIG for that. On macOS, a thread polls the pid of the parent.

The child sets this itself when it starts, because running code between fork and exec is unsafe in a parent with
threads. An environment variable has the parent's pid, so that the child notices if the parent has already exited.
"""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import raftkv
import raftkv_cli

VARIABLE = "RAFTKV_LIFELINE_PID"
PR_SET_PDEATHSIG = 1
POLL_SECONDS = 0.2


def environment() -> dict[str, str]:
    """Returns variables for the child: this process's pid, and an import path in case raftkv is not installed."""
    roots = {str(Path(package.__file__ or "").parent.parent) for package in (raftkv, raftkv_cli)}
    path = os.pathsep.join([*sorted(roots), *filter(None, [os.environ.get("PYTHONPATH")])])
    return {VARIABLE: str(os.getpid()), "PYTHONPATH": path}


def end_with_parent() -> None:
    """Called in the child: it gets SIGTERM when the parent exits.

    Does nothing without the variable, or on Windows.
    """
    parent = os.environ.pop(VARIABLE, "")
    if not parent or sys.platform == "win32":
        return
    is_linux = sys.platform == "linux"
    if is_linux:
        import ctypes

        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if str(os.getppid()) != parent:
        os.kill(os.getpid(), signal.SIGTERM)
    elif not is_linux:
        # A member that repairs itself restarts with exec, which kills the thread. It then needs the variable again.
        os.environ[VARIABLE] = parent
        threading.Thread(target=_poll_parent, args=(int(parent),), name="raftkv-parent", daemon=True).start()


def _poll_parent(parent: int) -> None:
    # A signal that is delivered to this thread would not wake the main thread.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while os.getppid() == parent:
        time.sleep(POLL_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)
