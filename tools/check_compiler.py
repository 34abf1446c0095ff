"""Exits with advice if pip would have to compile a package of the server for this Python, and could not.

The Makefile runs it before the installation, which would otherwise fail with a long build log.
"""

import os
import platform
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

# These are written in C, and have no variant in pure Python.
PACKAGES = ("lmdb", "uvloop", "zlib-ng")
CONSTRAINTS = Path(__file__).parents[1] / "constraints.txt"


def succeeds(*words: str) -> bool:
    try:
        return subprocess.run(words, capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def missing_tool() -> str | None:
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    # The compiler is run, because macOS has a stub of that name even without the developer tools.
    if not succeeds(*shlex.split(compiler), "--version"):
        return f"the C compiler `{shlex.split(compiler)[0]}`"
    return None if Path(sysconfig.get_path("include"), "Python.h").exists() else "the header Python.h"


def have_wheels(*packages: str) -> bool:
    options = "--dry-run", "--no-deps", "--only-binary=:all:", "--constraint", str(CONSTRAINTS)
    return succeeds(sys.executable, "-m", "pip", "install", *options, *packages)


def main() -> None:
    tool = missing_tool()
    # hpack has one wheel for all systems. If pip finds none, the index is unreachable, which the installation reports.
    if tool is None or have_wheels(*PACKAGES) or not have_wheels("hpack"):
        return
    names = ", ".join(name for name in PACKAGES if not have_wheels(name))
    command = "xcode-select --install" if sys.platform == "darwin" else "on Debian: apt install gcc python3-dev"
    sys.exit(
        f"{names} must be compiled for Python {platform.python_version()} on this machine, but {tool} is missing. "
        f"Install it ({command}), or name another Python: make PYTHON=python3.14 ..."
    )


if __name__ == "__main__":
    main()
