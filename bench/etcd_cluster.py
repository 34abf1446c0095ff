"""Three durable etcd members with etcd's own defaults: fsync on, heartbeat 100 ms, election timeout 1 s.

The programs are those that `make newest-etcd` installs, or those in the folder that ETCD_BIN names.
"""

import json
import os
import subprocess
from pathlib import Path

from processes import HOST, BenchError, Member, etcd_program, http_get

NEWEST = Path(__file__).resolve().parents[1] / ".venv/etcd"
QUOTA_BYTES = 8 * 1024**3  # as raftkv's default; etcd's own 2 GiB could end a long run


def binary(name: str) -> str:
    """Path of `etcd` or `etcdctl`. Raises BenchError when there is none."""
    path = Path(os.environ.get("ETCD_BIN") or NEWEST, name)
    if not os.access(path, os.X_OK):
        raise BenchError(f"there is no {path}: run `make newest-etcd`, or name a folder with etcd in ETCD_BIN")
    return str(path.absolute())


def version() -> str:
    """The first line of `etcd --version`."""
    output = subprocess.run([binary("etcd"), "--version"], capture_output=True, text=True, check=True).stdout
    return output.splitlines()[0].removeprefix("etcd Version: ")


class EtcdKind:
    """How to start etcd and how to ask it."""

    name = "etcd"

    def command(self, member: Member, members: list[Member]) -> list[str]:
        peers = {each.name: f"{HOST}:{each.peer_port}" for each in members}
        flags = {"quota-backend-bytes": str(QUOTA_BYTES)}
        return [binary("etcd"), *etcd_program.member_flags(member.name, member.data_dir, member.endpoint, peers, flags)]

    def is_ready(self, member: Member) -> bool:
        status, body = http_get(member.client_port, "/health")
        return status == 200 and bool(json.loads(body).get("health") == "true")

    def leader_of(self, members: list[Member]) -> str | None:
        leaders = {self._is_leader(member): member.name for member in members}
        return leaders.get(True)

    def _is_leader(self, member: Member) -> bool:
        # The gauge of the metrics page: no protobuf needed here.
        _, body = http_get(member.client_port, "/metrics", timeout_seconds=2.0)
        return any(line.startswith(b"etcd_server_is_leader 1") for line in body.splitlines())
