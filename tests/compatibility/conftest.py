"""Clusters on the data of earlier releases: the data is unpacked, and this version starts the members on it."""

import json
import lzma
import shutil
import socket
import tarfile
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generator, Iterator

import pytest

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions, Place
from raftkv_jepsen.machines.waiting import wait_until
from tests.support.systems import IS_LINUX

from . import common

FORMATS = sorted(Path(__file__).parent.glob("format-*"))
TURN_DEADLINE_S = 120.0
QUICK_REFUSAL = {"RAFTKV_LIMITS_LOGIN_REFUSAL_MS": "1"}  # by default a wrong password is refused after one second
ALONE = {**QUICK_REFUSAL, "RAFTKV_ELECTION_TIMEOUT_MS": "300"}  # a cluster of one member elects it after this time
cluster_key = pytest.StashKey[Cluster]()


def unpack(archive: Path, target: Path) -> None:
    """The archive's files. `TarFile.extractall` has other arguments in each supported version of Python."""
    target.mkdir(exist_ok=True)
    with lzma.open(archive) as data, tarfile.open(fileobj=data) as tar:
        for entry in tar:
            path = target / entry.name
            if entry.isdir():
                path.mkdir(parents=True, exist_ok=True, mode=0o700)
            else:
                source = tar.extractfile(entry)
                assert source is not None, f"{entry.name} is neither a file nor a directory"
                with path.open("wb") as file:
                    shutil.copyfileobj(source, file, 1 << 20)


@dataclass(frozen=True)
class Opened:
    """A cluster on stored data, and the answers of the release that wrote the data."""

    cluster: Cluster
    expected: dict[str, Any]
    started_s: float


@pytest.fixture(scope="module")
def addresses() -> Iterator[None]:
    """The ports that the stored members know of each other, for one test run at a time.

    Members find each other at their stored addresses, and not all of them can move at once. So the ports are fixed. A
    second test run on the same machine waits here until the first has ended.
    """
    if not IS_LINUX:
        pytest.skip("needs Linux: an abstract socket reserves the stored addresses")
    turn = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def taken() -> bool:
        try:
            turn.bind("\0raftkv-test-old-data")  # the kernel frees the name when this process ends
        except OSError:
            return False
        return True

    wait_until(taken, "another run of these tests to end", deadline_s=TURN_DEADLINE_S)
    yield
    turn.close()


@pytest.fixture(scope="module", params=FORMATS, ids=lambda path: path.name)
def data(request: pytest.FixtureRequest) -> Path:
    """The folder of one format."""
    return Path(request.param)


@contextmanager
def stored_cluster(
    archive: Path, environment: dict[str, str], request: pytest.FixtureRequest, size: int = 3
) -> Iterator[Cluster]:
    """Members on their stored data, not started. A test that fails shows their logs."""
    places = [
        Place(f"{common.HOST}:{common.CLIENT_PORTS[name]}", f"{common.HOST}:{common.PEER_PORTS[name]}")
        for name in ("n1", "n2", "n3")[:size]
    ]
    with Cluster(ClusterOptions(cluster_name=common.CLUSTER_NAME, places=places, environment=environment)) as cluster:
        request.node.getparent(pytest.Module).stash[cluster_key] = cluster
        unpack(archive, cluster.directory)
        yield cluster


@pytest.fixture(scope="module")
def opened(data: Path, addresses: None, request: pytest.FixtureRequest) -> Iterator[Opened]:
    """Three members on their stored data, ready."""
    with stored_cluster(data / "cluster.tar.xz", QUICK_REFUSAL, request) as cluster:
        for node in cluster.nodes:
            node.login = ("root", common.USERS["root"])
        started_s = time.monotonic()
        cluster.start()
        yield Opened(cluster, json.loads((data / "cluster.json").read_text()), started_s)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    cluster = item.parent.stash.get(cluster_key, None) if item.parent is not None else None
    if report.failed and cluster is not None:
        report.sections.append(("logs of the members", cluster.report()))
    return report
