"""Clusters on the data of earlier releases: the data is unpacked, and this version starts the members on it."""

import json
import socket
import time
from pathlib import Path
from typing import Generator, Iterator

import pytest

from tests.support.systems import IS_LINUX
from tests.support.waiting import wait_until

from . import common
from .stored import QUICK_REFUSAL, Opened, cluster_key, folders_with, stored_cluster

LOCK_DEADLINE_S = 120.0


@pytest.fixture(scope="module")
def addresses() -> Iterator[None]:
    """The ports that the stored members know of each other, for one test run at a time.

    Members find each other at their stored addresses, and not all of them can move at once. So the ports are fixed. A
    second test run on the same machine waits here until the first has ended.
    """
    if not IS_LINUX:
        pytest.skip("needs Linux: an abstract socket reserves the stored addresses")
    lock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)

    def taken() -> bool:
        try:
            lock.bind("\0raftkv-test-old-data")  # the kernel frees the name when this process ends
        except OSError:
            return False
        return True

    wait_until(taken, "another run of these tests to end", deadline_s=LOCK_DEADLINE_S)
    yield
    lock.close()


@pytest.fixture(scope="module", params=folders_with("cluster.json"))
def data(request: pytest.FixtureRequest) -> Path:
    """The folder of one format."""
    return Path(request.param)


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
