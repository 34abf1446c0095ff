"""Says what to install when a verb needs packages of the extra `server` that are missing."""

import sys
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Iterator

from raftkv.errors import MissingExtra
from raftkv_cli.spec import Failed

SERVER_MODULES = ("uvloop", "aiohttp", "lmdb", "prometheus_client")


def require_server(command: str) -> None:
    """For commands that run a member. Raises Failed on other systems than Linux, and MissingExtra."""
    if sys.platform != "linux":
        raise Failed("members need Linux: run them there or in a container; the client works on this system, too")
    if missing := [name for name in SERVER_MODULES if find_spec(name) is None]:
        raise missing_extra(command, *missing)


@contextmanager
def names_missing_package(command: str) -> Iterator[None]:
    """For commands that need some of the packages.

    Raises MissingExtra if an import in the block fails for that reason.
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
    return MissingExtra(f"{command} needs {', '.join(packages)}: pip install 'raftkv[server]'")
