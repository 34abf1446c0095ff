"""Each file of tests has an API server of its own, with three members of raftkv as its etcd."""

from typing import Iterator

import pytest

from raftkv_jepsen.machines.cluster import Cluster

from .control_plane import ControlPlane, install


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
