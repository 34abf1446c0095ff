"""Clusters of a real etcd for tests: the fault harness's Cluster, with members that are cheap to run."""

import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Mapping, Sequence

from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions, Place
from raftkv_jepsen.machines.etcd_node import EtcdNode
from raftkv_jepsen.machines.etcd_program import NOT_INSTALLED, binary
from raftkv_jepsen.machines.node import HTTP_TIMEOUT_S, Node


class EtcdCluster(Cluster):
    """Members named n1..nN, not started. `flags` are etcd's own, without the leading dashes."""

    kind = "etcd"

    def __init__(
        self, size: int = 3, *, flags: Mapping[str, str] | None = None, places: Sequence[Place] | None = None
    ) -> None:
        assert binary() is not None, NOT_INSTALLED
        # Tests kill processes, never the machine.
        node_class = partial(EtcdNode, etcd_flags={"unsafe-no-fsync": "true", **(flags or {})})
        super().__init__(ClusterOptions(size=size, places=places, node_class=node_class))

    def current_leader(self, among: Sequence[Node] | None = None) -> Node | None:
        """Reads the metrics, which need no login when a test has enabled authentication."""
        for node in self.nodes if among is None else among:
            if node.running and "\netcd_server_is_leader 1" in node.http_get("/metrics", HTTP_TIMEOUT_S)[1]:
                return node
        return None


class OverEtcd(EtcdCluster):
    """For tests that expect a cluster of raftkv: its endpoints begin with etcd://, and the client does the rest."""

    def __init__(self, size: int = 3) -> None:
        # On a busy machine, a hash of the default cost can take etcd longer than the client waits for an answer.
        super().__init__(size, flags={"bcrypt-cost": "4"})

    def leader(self, among: Sequence[Node] | None = None, *, deadline_s: float = 60.0) -> Node:
        return super().leader(among, deadline_s=deadline_s)

    @property
    def endpoints(self) -> str:
        return "etcd://" + super().endpoints


class OverStrictEtcd(OverEtcd):
    """One member behind etcd_relay.py, so that a read with `keys_only` gives no more than etcd promises."""

    def __init__(self) -> None:
        super().__init__(1)
        command = [sys.executable, "-P", str(Path(__file__).with_name("etcd_relay.py")), self.nodes[0].client_endpoint]
        self._relay = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.at_close(self._end_relay)
        assert self._relay.stdout is not None
        self._relay_address = self._relay.stdout.readline().strip()

    @property
    def endpoints(self) -> str:
        return "etcd://" + self._relay_address

    def _end_relay(self) -> None:
        self._relay.kill()
        self._relay.communicate()
