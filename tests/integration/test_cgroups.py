"""Members in control groups of their own, as in containers with limits of memory, CPU and processes."""

import contextlib
import socket
import subprocess
import sys

import msgpack
import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv.server.host.control_group import THROTTLED_PERCENT_MAX, read_memory_used
from raftkv.wire import commands
from raftkv_jepsen.machines.process import RAFTKV, Process
from tests.contract.processes.job_site import Site
from tests.support.processes.cgroups import IS_VERSION_2, MEMORY, MEMORY_BYTES, start_with_memory
from tests.support.processes.greeting import GREETING
from tests.support.processes.large_lists import LISTERS, ask_without_reading, fill, list_at_once
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

RESERVE_BYTES = 16 * MIB  # with less, memory is short
if IS_VERSION_2:
    TENTH_OF_A_CORE = {"cpu.max": "10000 100000"}
    MOUNT = "umount /sys/fs/cgroup; mount -t cgroup2 cgroup /sys/fs/cgroup"
else:
    TENTH_OF_A_CORE = {"cpu.cfs_quota_us": 10_000}
    MOUNT = "umount /sys/fs/cgroup/memory; mount -t cgroup -o memory cgroup /sys/fs/cgroup/memory"

AS_IN_A_CONTAINER = ("unshare", "--cgroup", "--mount", "sh", "-ec", f'{MOUNT}; exec "$@"', "sh")
"""Starts a command that sees its own group as the root."""

# So small that it is never refused for the sake of others: the member keeps it until the rest arrives.
START_OF_A_REQUEST = msgpack.packb([2, 0, [commands.PUT, 0, b"key", bytes(15_000), 0, 0]])[:-1]

HOG = """
import sys
held = b"x" * int(sys.argv[1])
print("holding", flush=True)
sys.stdin.read()
"""

SMALL_REQUESTS = """
import sys, time, raftkv
with raftkv.Client(sys.argv[1], timeout=10) as kv:
    while True:
        kv.put("small", "1")
        assert kv.get("small") == b"1"
        time.sleep(0.02)
"""


@pytest.mark.long
def test_a_container_that_is_short_of_memory(make_cluster, make_group):
    """By another process in it. The member is not killed: writes are refused, another member leads, and it goes on."""
    cluster = make_cluster()
    groups = {node.name: make_group("memory", MEMORY) for node in cluster.nodes}
    for node in cluster.nodes:
        node.launcher = groups[node.name].launcher
    cluster.nodes[0].launcher += AS_IN_A_CONTAINER
    cluster.start()
    for node in cluster.nodes:
        node.daemon.wait_logged("memory limit: 160 MiB, no swap; the member is killed at the limit")
    leader = cluster.leader()
    group = groups[leader.name]
    left_bytes = MEMORY_BYTES - read_memory_used(str(group.folder))
    hog = subprocess.Popen(
        [*group.launcher, sys.executable, "-c", HOG, str(left_bytes - RESERVE_BYTES)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        wait_until(lambda: "is short of memory" in leader.daemon.log_text(), "the shortage", seen=leader.status)
        wait_until(lambda: cluster.current_leader() not in (None, leader), "another leader", seen=cluster.statuses)
        with raftkv.Client(cluster.endpoints, timeout=15) as kv:
            kv.put("more", "1")
    finally:
        hog.kill()
        hog.communicate()
    wait_until(lambda: (leader.status() or {}).get("errors") == [], "the shortage to end", seen=leader.status)
    cluster.wait_applied_equal()


@pytest.mark.long
def test_more_clients_than_memory(make_cluster, make_group):
    """Another member leads while the leader is short of memory, which ends at the latest when the clients have left."""
    cluster = start_with_memory(make_cluster, make_group, size=3, limit_bytes=112 * MIB)
    leader = cluster.leader()
    host, port = leader.client_endpoint.split(":")
    with contextlib.ExitStack() as clients, leader.connect() as connection:
        for _ in range(200):
            # The log may be late, and further clients would then use up the reserve.
            if "short of memory" in str(connection.status()["errors"]) + leader.daemon.log_text():
                break
            for _ in range(50):
                client = clients.enter_context(socket.create_connection((host, int(port))))
                client.sendall(GREETING + START_OF_A_REQUEST)
        leader.daemon.wait_logged("writes are refused: this member is short of memory")
        wait_until(lambda: cluster.current_leader() not in (None, leader), "another leader", seen=cluster.statuses)
        clients.close()
        wait_until(lambda: connection.status()["errors"] == [], "the shortage to end", seen=connection.status)
    with raftkv.Client(cluster.endpoints, timeout=15) as kv:
        kv.put("more", "1")
    cluster.wait_applied_equal()


def test_more_large_requests_at_once_than_memory(make_cluster, make_group):
    """Each arrives in part. Some clients are told to try again, and the member serves the others."""
    (node,) = start_with_memory(make_cluster, make_group, size=1, limit_bytes=MEMORY_BYTES).nodes
    request = msgpack.packb([2, 0, [commands.PUT, 0, b"large", bytes(MIB), 0, 0]])
    host, port = node.client_endpoint.split(":")
    with contextlib.ExitStack() as stack, node.connect() as connection:
        clients = [stack.enter_context(socket.create_connection((host, int(port)), timeout=20)) for _ in range(200)]
        for client in clients:
            with contextlib.suppress(OSError):  # it is refused already
                client.sendall(GREETING + request[:-1000])
        wait_until(lambda: sum(map(is_closed, clients)) > 100, "most of them to be refused")
        connection.put(b"small", b"1")
        assert connection.get(b"small") == b"1"
    assert node.running


def is_closed(client: socket.socket) -> bool:
    """Whether the member has closed the connection. Drops what it has sent."""
    client.setblocking(False)
    try:
        while client.recv(65536):
            pass
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


@pytest.mark.long
def test_large_lists_at_once_fit_into_the_memory(make_cluster, make_group):
    """Each takes a fifth of it."""
    cluster = start_with_memory(make_cluster, make_group, size=1, limit_bytes=224 * MIB)
    size_bytes = fill(cluster.endpoints, keys=500)
    for protocol, list_all in LISTERS.items():
        found = list_at_once(cluster.nodes, list_all, clients=6)
        assert min(found) >= size_bytes, protocol
    assert cluster.nodes[0].running


@pytest.mark.long
def test_forty_lists_of_90_mb(make_cluster, make_group):
    """With the documented 512 MiB. Small reads and writes go on, also beside clients that do not read their lists."""
    cluster = start_with_memory(make_cluster, make_group, size=3, limit_bytes=512 * MIB)
    size_bytes = fill(cluster.endpoints, keys=1500)
    others = Process([sys.executable, "-c", SMALL_REQUESTS, cluster.endpoints], cluster.directory / "others.log")
    idle = []
    try:
        for protocol, list_all in LISTERS.items():
            idle += [ask_without_reading(node) for node in cluster.nodes for _ in range(2)]
            found = list_at_once(cluster.nodes, list_all, clients=40)
            assert min(found) >= size_bytes, protocol
        assert others.exit_code is None, others.log_text()
    finally:
        others.kill()
        for connection in idle:
            connection.close()
    assert all(node.running for node in cluster.nodes)


@pytest.mark.long
def test_a_tenth_of_a_core_causes_no_elections(make_cluster, make_group):
    """Under load. The log and the status say why requests are slow."""
    cluster = make_cluster()
    for node in cluster.nodes:
        node.launcher = make_group("cpu", TENTH_OF_A_CORE).launcher
    cluster.start()
    leader = cluster.leader()
    term = leader.status()["term"]
    words = ("--endpoints", cluster.endpoints, "bench", "put", "--seconds", "120", "--in-flight", "256")
    load = Process([*RAFTKV, *words], cluster.directory / "load.log")
    try:
        wait_until(
            lambda: ((leader.status() or {}).get("cpu_throttled_percent") or 0) >= THROTTLED_PERCENT_MAX,
            "the quota to stop the leader",
            deadline_s=100,
            seen=lambda: (leader.status(), load.log_text()),
        )
    finally:
        load.kill()
    leader.daemon.wait_logged("the CPU quota stopped this member in")
    assert {status["term"] for status in cluster.statuses().values()} == {term}


@pytest.mark.long
def test_a_job_that_takes_all_memory_is_killed_and_not_its_worker(make_cluster, make_group, tmp_path):
    group, cluster = make_group("memory", MEMORY), make_cluster(size=1).start()
    with raftkv.Client(cluster.endpoints) as kv:
        site = Site(cluster, kv, tmp_path)
        try:
            worker = site.worker(launcher=group.launcher)
            job = site.ended(site.submit([sys.executable, "-c", HOG, 2 * MEMORY_BYTES], attempts=1))
            assert job.error.startswith("out of memory: the kernel has killed a process")
            assert site.ended(site.submit("kill -9 $$", attempts=1)).error.startswith("killed by SIGKILL")
            assert "mem_gb=0.1," in worker.log_text()
        finally:
            site.close()
