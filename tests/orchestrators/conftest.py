"""Airflow, Prefect and Dagster against real members.

Each runs from an environment of its own, which `make test-orchestrators` installs.
"""

import re
import sys
from contextlib import closing

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.ports import PortReservations

from .programs import Airflow, Dagster, Prefect


@pytest.fixture(scope="session")
def session_cluster():
    with Cluster() as cluster:
        yield cluster.start()


@pytest.fixture
def kv(session_cluster):
    with raftkv.Client(session_cluster.endpoints, timeout=30) as client:
        yield client


@pytest.fixture
def name(request):
    """For the pool and the keys of one test."""
    return re.sub(r"\W", "_", request.node.name)[-60:]


@pytest.fixture
def pool(kv, name):
    kv.pool(name).create({"gpu": 4})
    return kv.pool(name)


def running(kind, cluster, tmp_path_factory):
    if not (kind.home() / "bin" / kind.NAME).exists():
        pytest.skip(f"{kind.NAME} is not installed in {sys.prefix}: make test-orchestrators")
    with closing(PortReservations()) as ports, closing(kind(cluster, tmp_path_factory.mktemp(kind.NAME))) as program:
        program.set_up(ports.take())
        yield program


@pytest.fixture(scope="session")
def airflow(session_cluster, tmp_path_factory):
    yield from running(Airflow, session_cluster, tmp_path_factory)


@pytest.fixture(scope="session")
def prefect(session_cluster, tmp_path_factory):
    yield from running(Prefect, session_cluster, tmp_path_factory)


@pytest.fixture(scope="session")
def dagster(session_cluster, tmp_path_factory):
    yield from running(Dagster, session_cluster, tmp_path_factory)
