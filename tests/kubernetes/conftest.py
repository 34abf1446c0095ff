"""Each file of tests has a Kubernetes of its own: an API server with raftkv as its etcd, or the rig with real nodes."""

from typing import Iterator

import pytest

from raftkv_jepsen.machines.cluster import Cluster

from .control_plane import ControlPlane, install
from .rig.rig import Rig, running_rig


@pytest.fixture(scope="module")
def storage_cluster() -> Iterator[Cluster]:
    install()
    with Cluster() as cluster:
        yield cluster.start()


@pytest.fixture(scope="module")
def kubernetes(storage_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    control_plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"), storage_cluster.endpoints)
    try:
        control_plane.start()
        yield control_plane
    finally:
        control_plane.close()


@pytest.fixture(scope="module")
def rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with running_rig(tmp_path_factory.mktemp("rig")) as started:
        yield started
