"""A cluster with users on small file systems: one disk is full, or all are."""

import json
import re
import secrets
import subprocess
import time
import urllib.error
import urllib.request

import pytest

import raftkv
from raftkv.common.limits import KIB, MIB
from raftkv.errors import NoSpace, RaftKVError
from raftkv.wire.etcd.statuses import UNAVAILABLE
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import RAFTKV, raftkv_environment, run_raftkv
from tests.support.processes.disks import SMALL_SEGMENTS, put_on_small_disk
from tests.support.runbook import block
from tests.support.waiting import holds_for, wait_until

pytestmark = pytest.mark.integration

DISK_BYTES = 24 * MIB
ROOT = ("root", "secret")
ENVIRONMENT = SMALL_LOG | {"RAFTKV_ALLOW_INSECURE_PEERS": "true"}


def start_with_users(cluster: Cluster) -> raftkv.Client:
    cluster.start()
    with raftkv.Client(cluster.endpoints, timeout=15) as kv:
        kv.put("kept", "1")
        kv.user_add(*ROOT)
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    for node in cluster.nodes:
        node.login = ROOT
    cluster.wait_applied_equal()
    return raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1], timeout=15)


def variables_of(cluster: Cluster) -> dict[str, str]:
    return {"RAFTKV_ENDPOINTS": cluster.endpoints, "RAFTKV_USER": ":".join(ROOT)}


def gateway(node: Node, path: str, token: str = "", **body: str) -> dict:
    """The answer or the error of a call of etcd's API."""
    url, headers = f"http://{node.client_endpoint}/v3/{path}", {"Authorization": token} if token else {}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=20) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return json.load(error)


def log_in(node: Node) -> dict:
    return gateway(node, "auth/authenticate", name=ROOT[0], password=ROOT[1])


def read_kept(node: Node, token: str) -> dict:
    return gateway(node, "kv/range", token, key="a2VwdA==")


@pytest.mark.parametrize("lacks", ["log", pytest.param("snapshot", marks=pytest.mark.long)])
def test_a_follower_that_cannot_catch_up_refuses_and_says_why(make_cluster, lacks):
    cluster = make_cluster(environment=ENVIRONMENT)
    disks = {node.name: put_on_small_disk(cluster, node, DISK_BYTES) for node in cluster.nodes}
    with start_with_users(cluster) as kv:
        leader = cluster.leader()
        follower = cluster.others(leader)[0]
        if lacks == "log":
            disks[follower.name].fill()
        else:
            follower.kill()
        for number in range(100):
            kv.put(f"data/{number}", bytes(32 * KIB))
        if lacks == "snapshot":
            leader.wait_compacted()
            cluster.others(leader, follower)[0].wait_compacted()
            (disks[follower.name].path / "filler").write_bytes(bytes(DISK_BYTES - 3 * MIB))
            follower.start()
        follower.daemon.wait_logged("cannot catch up, because its disk is full")

        token = log_in(follower)["token"]
        refusal = read_kept(follower, token)
        assert (refusal["code"], refusal["message"]) == (UNAVAILABLE, "etcdserver: no leader"), "not a timeout"
        assert read_kept(leader, token)["count"] == "1"
        assert "cannot catch up" in follower.http_get("/readyz/ready")[1]
        assert "\nraftkv_ready 0" in follower.http_get("/metrics")[1]
        assert follower.http_get("/livez")[0] == 200
        findings = json.loads(run_raftkv("doctor", "-o", "json", environment=variables_of(cluster)).stdout)
        problems = {
            (found["subject"], found["text"].split(":")[0]) for found in findings if found["level"] == "problem"
        }
        assert problems == {(follower.name, "no_space")}, findings
        with raftkv.Client(follower.client_endpoint, user=ROOT[0], password=ROOT[1], timeout=15) as elsewhere:
            assert elsewhere.get("data/99") == bytes(32 * KIB)

        disks[follower.name].free()
        follower.wait_ready()
        assert read_kept(follower, log_in(follower)["token"])["count"] == "1"


@pytest.mark.long
def test_while_all_disks_are_full_the_leader_stays_and_clients_of_etcd_log_in_and_read(make_cluster):
    cluster = make_cluster(environment=ENVIRONMENT | SMALL_SEGMENTS)
    disks = [put_on_small_disk(cluster, node, DISK_BYTES) for node in cluster.nodes]
    with start_with_users(cluster) as kv:
        for disk in disks:
            disk.fill()
        kv.put("large", bytes(MIB))
        wait_until(
            lambda: all("NOSPACE" in node.http_get("/health")[1] for node in cluster.nodes), "all disks to be full"
        )
        assert run_raftkv("health", "--endpoints", cluster.endpoints).stderr.count(b"its disk is full") == 3
        with pytest.raises(NoSpace):
            kv.delete("large")
        token = log_in(cluster.leader())["token"]
        assert [read_kept(node, token)["count"] for node in cluster.nodes] == ["1"] * 3
        term = max(row["term"] for row in kv.status())
        holds_for(lambda: max(row["term"] for row in kv.status()) == term, "the leader to stay", seconds=7)


def follow(words: str, cluster: Cluster, node: Node | None = None) -> None:
    """Run the commands of the page behind these words. Only the paths and the supervisor are those of the test."""
    commands = block("Full disks", words, "troubleshooting").replace("PREFIX", "big/")
    if node is not None:
        spare = cluster.directory / f"{node.name}-spare"
        spare.mkdir(exist_ok=True)
        commands = commands.replace("/spare", str(spare)).replace("/var/lib/raftkv", str(node.data_directory))
    environment = raftkv_environment(variables_of(cluster))
    for line in filter(str.strip, re.split(r"(?: && )?(systemctl \w+ raftkv)(?: &&)?", commands)):
        if line == "systemctl stop raftkv":
            assert node.terminate() == 0
        elif line == "systemctl start raftkv":
            node.start()
            wait_until(node.status, "the member to listen")
        else:
            script = f'raftkv() {{ {subprocess.list2cmdline(RAFTKV)} "$@"; }}; {line}'
            done = subprocess.run(["sh", "-ec", script], env=environment, capture_output=True, text=True, timeout=90)
            assert done.returncode == 0, (line, done.stdout, done.stderr)


def fill(cluster: Cluster) -> None:
    """Until writes have failed for two seconds: at first, a compaction of the log can make room again."""
    written_at = time.monotonic()
    with raftkv.Client(cluster.endpoints, user=ROOT[0], password=ROOT[1], timeout=2) as kv:

        def is_full() -> bool:
            nonlocal written_at
            try:
                kv.put(f"big/{secrets.token_hex()}", bytes(64 * KIB))
            except RaftKVError:
                full = sum("no_space" in str(row["errors"]) for row in kv.status())
                return full >= 2 and time.monotonic() > written_at + 2
            written_at = time.monotonic()
            return False

        wait_until(is_full, "the disks to be full", deadline_s=60, seen=kv.status, interval_s=0)


@pytest.mark.long
@pytest.mark.parametrize("file_system", ["tmpfs", pytest.param("ext4", marks=pytest.mark.long)])
def test_the_way_out_when_the_data_has_filled_all_disks(make_cluster, file_system):
    cluster = make_cluster(environment=ENVIRONMENT)
    for node in cluster.nodes:
        put_on_small_disk(cluster, node, DISK_BYTES, file_system)
        cluster.at_close(lambda path=node.data_directory: subprocess.run(["umount", "-l", path], capture_output=True))
    with start_with_users(cluster) as kv:
        fill(cluster)
        for node in cluster.nodes:
            node.environment["RAFTKV_LIMITS_QUOTA_BYTES"] = str(DISK_BYTES // 4)
            follow("Move the data,", cluster, node)
        follow("Delete keys", cluster)
        for node in cluster.nodes:
            follow("Move the data back", cluster, node)

        cluster.wait_ready()
        kv.put("after", "2")
        assert (kv.get("kept"), [row["errors"] for row in kv.status()]) == (b"1", [[], [], []])
        assert all(row["disk_free_bytes"] > DISK_BYTES // 2 for row in kv.status())
