"""Three durable raftkv members with raftkv's own defaults."""

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from processes import HOST, Member, http_get


@dataclass(slots=True)
class RaftkvKind:
    """How to start raftkv and how to ask it.

    `flags` differ from its defaults. `source`: the tree of another version.
    """

    name: str = "raftkv"
    flags: tuple[str, ...] = ()
    source: Path | None = None

    def command(self, member: Member, members: list[Member]) -> list[str]:
        path = f"{self.source}:{self.source}/cli:{os.environ.get('PYTHONPATH', '')}"
        other_version = [] if self.source is None else ["env", f"PYTHONPATH={path}"]
        return [
            *other_version,
            sys.executable,
            "-m",
            "raftkv_cli",
            "serve",
            f"--name={member.name}",
            f"--data-dir={member.data_dir}",
            f"--listen={member.endpoint}",
            f"--listen-peer={HOST}:{member.peer_port}",
            "--initial-cluster=" + ",".join(f"{m.name}={HOST}:{m.peer_port}" for m in members),
            "--cluster-name=bench",
            *self.flags,
        ]

    def is_ready(self, member: Member) -> bool:
        return http_get(member.client_port, "/readyz")[0] == 200

    def leader_of(self, members: list[Member]) -> str | None:
        for member in members:
            status, body = http_get(member.client_port, "/status")
            if status == 200 and json.loads(body).get("role") == "leader":
                return member.name
        return None
