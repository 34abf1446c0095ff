"""A member of a real etcd cluster, as a Node, so that the same faults can be injected.

It is queried through its JSON gateway, without grpcio.
"""

import base64
import http.client
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Mapping

from raftkv_jepsen.machines.etcd_program import binary, member_flags
from raftkv_jepsen.machines.logins import ask, token_of
from raftkv_jepsen.machines.node import HTTP_TIMEOUT_S, Node
from raftkv_jepsen.machines.waiting import wait_until

EVERYTHING = base64.b64encode(b"\0").decode()


@dataclass
class EtcdNode(Node):
    """etcd's own defaults: fsync on, heartbeat 100 ms, election timeout 1 s."""

    clean_exits: ClassVar[tuple[int, ...]] = (0, -15)  # it is terminated by the signal that it was sent

    etcd_flags: Mapping[str, str] = field(default_factory=dict)
    """Flags by etcd's names. Of raftkv's `flags`, only listen, listen_peer and join are translated."""
    _token = ""

    def arguments(self, **overrides: str) -> list[str]:
        """The daemon's command line."""
        flags = {"initial-cluster-token": self.cluster_name, **self.etcd_flags}
        for ours, theirs in (("listen", "listen-client-urls"), ("listen_peer", "listen-peer-urls")):
            if ours in self.flags:
                flags[theirs] = f"http://{self.flags[ours]}"
        if "join" in self.flags:  # it also needs the `initial-cluster` that `member add` prints
            flags["initial-cluster-state"] = "existing"
        peers = dict(word.split("=") for word in self.initial_cluster.split(",") if word)
        peers[self.name] = self.peer_endpoint
        words = member_flags(self.name, self.data_directory, self.client_endpoint, peers, flags)
        return [*self.launcher, binary() or "etcd", *words]

    def pause(self) -> None:
        """SIGSTOP, and waits for its effect: until then, etcd's other threads still answer."""
        super().pause()
        status = Path(f"/proc/{self.daemon.pid}/status")
        wait_until(lambda: not self.running or "\nState:\tT" in status.read_text(), f"{self.name} to stop")

    def is_ready(self, timeout_s: float = HTTP_TIMEOUT_S) -> bool:
        """Raises AssertionError when the daemon has exited instead."""
        code = self.daemon.exit_code
        assert code is None, f"{self.name} ended with exit code {code}:\n{self.daemon.log_text()[-2000:]}"
        status, body = self.http_get("/health", timeout_s)
        return status == http.client.OK and json.loads(body).get("health") == "true"

    def status(self) -> dict[str, Any] | None:
        """Its status with raftkv's names; None when it does not answer."""
        if not self.running or self.paused:
            return None
        answer = self._ask("maintenance/status", {})
        if answer is None or "raftTerm" not in answer:
            return None
        leads = answer.get("leader") == answer["header"]["member_id"]
        return {
            "role": "leader" if leads else "follower",
            "term": int(answer["raftTerm"]),
            "commit_index": int(answer["raftIndex"]),
            "applied_index": int(answer["raftAppliedIndex"]),
            "digest": 0,
        }

    def own_dump(self) -> list[list[Any]]:
        """All key-values that this member holds, in order."""
        question = {"key": EVERYTHING, "range_end": EVERYTHING, "serializable": True}
        answer = self._ask("kv/range", question, timeout_s=20)
        assert answer is not None, f"{self.name} does not say what it holds"
        names = ("create_revision", "mod_revision", "version", "lease", "value")
        return [[kv["key"], *(kv.get(name, "0") for name in names)] for kv in answer.get("kvs", [])]

    def _ask(self, path: str, question: dict[str, Any], *, timeout_s: float = HTTP_TIMEOUT_S) -> dict[str, Any] | None:
        # Each login is an entry in the log, so the token is reused until the member has forgotten it.
        for _ in range(2):
            if self.login is not None and not self._token:
                self._token = token_of(self.client_endpoint, *self.login, timeout_s=timeout_s)
            answer = ask(self.client_endpoint, path, question, timeout_s=timeout_s, token=self._token)
            if answer is None or "code" not in answer:
                break
            self._token = ""
        return answer
