"""Gives members small or failing disks."""

import pytest

from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk, SyncFault
from raftkv_jepsen.machines.node import Node

SMALL_DISK_BYTES = 48 * 1024 * 1024
SMALL_SEGMENTS = {"RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(2 * 1024 * 1024), "RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "100"}


def put_on_small_disk(
    cluster: Cluster, node: Node, size_bytes: int = SMALL_DISK_BYTES, file_system: str = "tmpfs"
) -> SmallDisk:
    """Moves the data directory of a node that is not started onto a small disk."""
    try:
        disk = SmallDisk(cluster.directory / f"{node.name}-disk", size_bytes, file_system)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no small disk: {error}")
    cluster.at_close(disk.unmount)
    node.data_directory = disk.path / "data"
    return disk


def inject(node: Node, injection: str, cluster: Cluster) -> SyncFault:
    try:
        return SyncFault(node.daemon, injection, cluster.directory)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no sync fault: {error}")
