"""Members with the settings of the deployment files, and the loss of their disks."""

import re
import shutil
from pathlib import Path

from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.node import Node
from tests.support.waiting import wait_until

PROJECT = Path(__file__).parents[3]
WRITTEN = {
    "compose": (PROJECT / "docker-compose.yml", r"(RAFTKV_\w+): (.+)", "n{}", 1),
    "kubernetes": (
        PROJECT / "deploy/kubernetes/base/raftkv.yaml",
        r"name: (RAFTKV_\w+)(?:, |\s+)value: \"?([^\"}\n]+)",
        "raftkv-{}",
        0,
    ),
}


def with_settings_of(kind: str, cluster: Cluster, *more: str) -> Cluster:
    """Gives all members, also those that come later, the settings of the file, with their own addresses in it."""
    path, pattern, name, first = WRITTEN[kind]
    settings = dict(re.findall(pattern, path.read_text()))
    for node in more:
        cluster.add_node(node, join="")
    for number, node in enumerate(cluster.nodes, start=first):
        node.name = name.format(number)
    addresses = {
        f"{node.name}{domain}:{port}": address
        for node in cluster.nodes
        for domain in ("", ".$(RAFTKV_PEERS_DOMAIN)")
        for port, address in ((2379, node.client_endpoint), (2380, node.peer_endpoint))
    }
    environment = {}
    for variable in ("RAFTKV_INITIAL_CLUSTER", "RAFTKV_JOIN"):
        parts = [part.rpartition("=") for part in settings[variable].split(",")]
        environment[variable] = ",".join(f"{given}{equals}{addresses[address]}" for given, equals, address in parts)
    for node in cluster.nodes:
        node.initial_cluster, node.flags = "", {}
        node.environment.update(environment)
    return cluster


def lose_disk(node: Node) -> None:
    node.kill()
    shutil.rmtree(node.data_directory)


def wait_not_ready(node: Node, reason: str) -> None:
    def is_said():
        status, text = node.http_get("/readyz")
        return status == 503 and reason in text

    wait_until(is_said, f"{node.name} to answer {reason!r}", deadline_s=20, seen=lambda: node.http_get("/readyz"))
