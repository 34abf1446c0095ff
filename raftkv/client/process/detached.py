"""Starts a helper Python process, and lets it check whether this program is still running. Linux only.

The helper has its own session, so signals to the program's process group do not reach it. It is a grandchild whose
parent has exited, so a program that waits for all its children does not wait for the helper. The exception is a
program that adopts orphans, as process 1 of a container does.
"""

import os
import subprocess
import sys
from contextlib import suppress
from typing import Final, Literal, Sequence

from raftkv.common.processes import parse_stat
from raftkv.errors import ConfigError

OWN_STAT: Final = "/proc/self/stat"
"""An open descriptor of this file keeps referring to the process that opened it, even if the process id is reused."""

_adopted: set[int] = set()
"""The process groups of the helpers that this program has adopted, and not reaped yet."""


def check_system() -> None:
    """Raise ConfigError if a helper process cannot work on this system."""
    if not os.path.exists(OWN_STAT):
        raise ConfigError(
            "lease_process needs Linux with /proc, to see whether the program is stopped: leave the option out, and "
            "use a ttl that is longer than the longest call that keeps the GIL"
        )
    _interpreter()


def _interpreter() -> str:
    """Return the path of Python, or raise ConfigError. In uWSGI and frozen programs, sys.executable is not Python."""
    installed = os.path.join(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    for path in (sys.executable or "", installed):
        is_python = os.path.basename(path).startswith(("python", "pypy")) and not getattr(sys, "frozen", False)
        if is_python and os.access(path, os.X_OK):
            return path
    raise ConfigError(f"lease_process needs a Python interpreter, and {sys.executable!r} is none: leave the option out")


def start(module: str, descriptors: Sequence[int], *, stdin: int, stderr: int, delay_s: float) -> None:
    """Run `main(*descriptors)` of a module in a helper process. Raises OSError and ConfigError.

    Returns once the interpreter has started, before the module is imported. The helper waits for `delay_s` before that
    import, and exits instead if the pipe `stdin` is closed meanwhile.
    """
    code = "import os; os.fork() and os._exit(0); "
    if delay_s:
        code += f"import select; p = select.poll(); p.register(0, 0); p.poll({1000 * delay_s}) and os._exit(0); "
    code += f"import {module} as m; m.main(*{list(descriptors)})"
    # -S keeps sitecustomize and .pth files from patching or instrumenting the helper. The package's folder is added to
    # the path, because an editable installation is not on sys.path.
    package_folder = os.path.dirname(sys.modules["raftkv"].__path__[0])
    path = os.pathsep.join(os.path.abspath(each) for each in [*sys.path, package_folder])
    parent = subprocess.Popen(
        [_interpreter(), "-S", "-P", "-c", code, f"for process {os.getpid()}"],
        stdin=stdin,
        stdout=subprocess.DEVNULL,  # a reader of the program's output must not wait for this process to exit
        stderr=stderr,
        pass_fds=descriptors,
        start_new_session=True,
        env={**os.environ, "PYTHONPATH": path},
    )
    parent.wait()  # the caller notices a failure when the `stderr` pipe closes
    _adopted.add(parent.pid)
    _reap_adopted()


def _reap_adopted() -> None:
    """Reap the helpers that have exited. Otherwise each client leaves a zombie in a program that adopts orphans."""
    for group in list(_adopted):
        with suppress(ChildProcessError):  # another process has adopted the helper, or the program has reaped it
            if os.waitpid(-group, os.WNOHANG)[0] == 0:
                continue
        _adopted.discard(group)


def state_of(stat: int) -> Literal["running", "stopped", "ended"]:
    """The state of the process that has opened OWN_STAT as this descriptor."""
    try:
        letter = parse_stat(os.pread(stat, 4096, 0)).state
    except ProcessLookupError:
        return "ended"
    return "ended" if letter in (b"Z", b"X") else "stopped" if letter in (b"T", b"t") else "running"
