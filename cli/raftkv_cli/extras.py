"""Says what a verb lacks here: packages of the extra `server`, or another operating system."""

import sys
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Iterator

from raftkv.errors import MissingExtra
from raftkv_cli.spec import Failed

SERVER_MODULES = ("uvloop", "aiohttp", "lmdb", "prometheus_client")


def require_server(command: str) -> None:
    """Checks that members can run here. Raises Failed on another system, and MissingExtra for a missing package."""
    if sys.platform not in ("linux", "darwin"):
        raise Failed(
            "members need Linux, or macOS for development: run them there or in a container; "
            "the client works on this system, too"
        )
    if missing := [name for name in SERVER_MODULES if find_spec(name) is None]:
        raise missing_extra(command, *missing)


def require_linux(command: str) -> None:
    """Raises Failed except on Linux."""
    if sys.platform != "linux":
        raise Failed(f"{command} needs Linux: run it there or in a container")


def require_posix(command: str) -> None:
    """Raises Failed on Windows."""
    if sys.platform == "win32":
        raise Failed(f"{command} needs Linux or macOS: run it there, in WSL or in a container")


@contextmanager
def explaining_missing_packages(command: str) -> Iterator[None]:
    """Turns a failed import of a server package in the block into MissingExtra, which says what to install.

    It is for commands that need only some of those packages.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] == "google":
            raise missing_extra(command, "protobuf") from None
        if error.name not in SERVER_MODULES:
            raise
        raise missing_extra(command, error.name) from None


def missing_extra(command: str, *packages: str) -> MissingExtra:
    return MissingExtra(f"{command} needs {', '.join(packages)}: pip install '.[server]' in raftkv's clone")
