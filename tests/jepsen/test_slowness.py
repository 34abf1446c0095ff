"""The slow CPU, disk and link of the harness have their effect on a real member, and are undone."""

import os
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftkv.wire.commands import GET
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.disk import DiskFaultUnavailable
from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.network_links import run_tool
from raftkv_jepsen.machines.slowness import slow_syncs, starved, thin_uplink
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def network():
    try:
        network = Network(1)
    except NamespacesUnavailable as error:
        pytest.skip(f"no network namespaces: {error}")
    with closing(network), network.entered():
        yield network


@pytest.fixture
def node(network):
    with Cluster(ClusterOptions(places=network.places())) as cluster:
        yield cluster.start().leader()


def process_status(node) -> str:
    return Path(f"/proc/{node.daemon.pid}/status").read_text()


def test_a_starved_member_is_stopped_again_and_again_and_still_answers(node):
    with starved(node, run_ms=30, stop_ms=200), node.connect(timeout_s=60) as connection:
        for _ in range(2):
            connection.put(b"key", b"value")
            wait_until(lambda: "State:\tT" in process_status(node), "the member to be stopped")
    assert "State:\tT" not in process_status(node)


def test_a_write_waits_for_a_slow_sync(node):
    try:
        fault = slow_syncs(node, delay_ms=300)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no sync fault: {error}")
    with fault, node.connect(timeout_s=60) as connection:
        began_s = time.monotonic()
        connection.put(b"key", b"value")
        assert time.monotonic() - began_s >= 0.3
    assert "TracerPid:\t0\n" in process_status(node)


def test_a_large_answer_waits_for_a_thin_uplink(network, node):
    with ExitStack() as stack, node.connect(timeout_s=60) as connection:
        connection.put(b"key", os.urandom(135_000))
        try:
            stack.enter_context(thin_uplink(network, node, mbit_per_s=2))
        except NamespacesUnavailable as error:
            pytest.skip(f"no thin link: {error}")
        began_s = time.monotonic()
        connection.outcome([GET, 0, b"key"])
        assert time.monotonic() - began_s >= 0.5
    assert "tbf" not in run_tool(*network.inside(node.name), "tc", "qdisc")
