"""Starts members in control groups with a memory limit."""

import contextlib
import os
import secrets
import signal
from pathlib import Path

import pytest

from raftkv.common.limits import MIB
from raftkv_jepsen.machines.cluster import Cluster
from tests.support.real_cluster import StartCluster
from tests.support.waiting import wait_until

ROOT = Path("/sys/fs/cgroup")
IS_VERSION_2 = (ROOT / "cgroup.controllers").exists()
MEMORY_BYTES = 160 * MIB
if IS_VERSION_2:
    MEMORY = {"memory.max": MEMORY_BYTES, "memory.swap.max": 0}
else:
    MEMORY = {"memory.limit_in_bytes": MEMORY_BYTES, "memory.swappiness": 0}


class Group:
    """A new control group below the root, like that of a container. Existing groups are never written to."""

    def __init__(self, controller: str) -> None:
        name = f"raftkv-test-{secrets.token_hex(4)}"
        self.folder = ROOT / name if IS_VERSION_2 else ROOT / controller / name
        self.folder.mkdir()

    @property
    def launcher(self) -> tuple[str, ...]:
        """Starts a command in this group."""
        return ("sh", "-ec", 'echo $$ > "$0"; exec "$@"', str(self.folder / "cgroup.procs"))

    def remove(self) -> None:
        """With the processes that are still in it."""

        def is_removed() -> bool:
            for pid in (self.folder / "cgroup.procs").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            with contextlib.suppress(OSError):  # busy until the last process has ended
                self.folder.rmdir()
            return not self.folder.exists()

        wait_until(is_removed, f"{self.folder} to be removed")


@pytest.fixture
def make_group(make_cluster):
    """Makes groups that are removed after the test. Depends on `make_cluster`, so that members end with their group."""
    with contextlib.ExitStack() as stack:

        def make(controller: str, limits: dict[str, int | str]) -> Group:
            try:
                group = Group(controller)
                stack.callback(group.remove)
                for file, value in limits.items():
                    (group.folder / file).write_text(str(value))
            except OSError as error:
                pytest.skip(f"needs root and control groups that can be made: {error}")
            return group

        yield make


def start_with_memory(make_cluster: StartCluster, make_group, *, size: int, limit_bytes: int) -> Cluster:
    cluster = make_cluster(size=size)
    for node in cluster.nodes:
        node.launcher = make_group("memory", MEMORY | {next(iter(MEMORY)): limit_bytes}).launcher
    return cluster.start()
