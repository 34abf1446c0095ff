"""A real leader with a slow CPU, disk or link is replaced. Status, doctor and the metric name it until it recovers."""

import json
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

import raftkv
from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.disk import DiskFaultUnavailable
from raftkv_jepsen.machines.netns import NamespacesUnavailable
from raftkv_jepsen.machines.process import run_raftkv
from raftkv_jepsen.machines.slowness import slow_syncs, starved, thin_uplink
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

DEADLINE_S = 120
SLOW = re.compile(r'^raftkv_member_slow\{member="(\w+)",resource="(\w+)"\} 1', re.MULTILINE)


@contextmanager
def writing(cluster, *, size_bytes, pause_s):
    done, value = threading.Event(), os.urandom(size_bytes)

    def write():
        with raftkv.Client(cluster.endpoints) as kv:
            while not done.wait(pause_s):
                with suppress(RaftKVError):
                    kv.put("key", value)

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write)
        try:
            yield
        finally:
            done.set()
        writer.result()


def check_slow_leader(cluster, resource, fault):
    slow = cluster.leader()
    others = cluster.others(slow)

    def wait(condition, what):
        def measured():
            return {name: (row["role"], row.get("delays")) for name, row in cluster.statuses().items()}

        wait_until(condition, what, deadline_s=DEADLINE_S, interval_s=1, seen=measured)

    def run(*words):
        return run_raftkv("--endpoints", cluster.endpoints, *words)

    def metric_names_it():
        code, text = others[0].http_get("/metrics")
        return (slow.name, resource.lower()) in SLOW.findall(text) if code == 200 else None

    def status_names_it():
        lines = run("status").stdout.decode().splitlines()
        return any(line.startswith(slow.name) and f"slow {resource} (" in line for line in lines)

    def doctor_names_it():
        ran = run("doctor", "-o", "json")
        problems = [one for one in json.loads(ran.stdout) if one["level"] == "problem"]
        count = sum(one["subject"] == slow.name and f"slow {resource}" in one["text"] for one in problems)
        assert count == 0 or (count, ran.returncode) == (1, 1), problems
        return count == 1

    checks = (metric_names_it, status_names_it, doctor_names_it)
    with ExitStack() as stack:
        try:
            stack.enter_context(fault(slow))
        except (DiskFaultUnavailable, NamespacesUnavailable) as error:
            pytest.skip(f"this fault is unavailable: {error}")
        wait(lambda: cluster.current_leader(others), "another leader")
        for check in checks:
            wait(check, check.__name__)
        wait(lambda: all(slow.http_get(path)[0] == 200 for path in ("/readyz", "/health")), "its health checks")
        wait(lambda: run("health").returncode == 0 and metric_names_it(), "`raftkv health` while it is slow")
    wait(lambda: all(check() is False for check in checks), "its recovery")


@pytest.mark.long
def test_a_starved_leader(real_cluster):
    check_slow_leader(real_cluster, "CPU", lambda node: starved(node, run_ms=30, stop_ms=600))


@pytest.mark.long
def test_a_leader_with_a_slow_disk(real_cluster):
    with writing(real_cluster, size_bytes=10, pause_s=0.2):
        check_slow_leader(real_cluster, "disk", lambda node: slow_syncs(node, delay_ms=300))


@pytest.mark.long
@pytest.mark.netns
def test_a_leader_with_a_thin_link(network, make_cluster):
    cluster = make_cluster(places=network.places()).start()
    with writing(cluster, size_bytes=1_000_000, pause_s=2):
        check_slow_leader(cluster, "link", lambda node: thin_uplink(network, node, mbit_per_s=10))
