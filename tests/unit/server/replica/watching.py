"""Opens watches on a replica, and records what they deliver."""

from types import SimpleNamespace
from typing import Any

from raftkv.wire.protocol import WATCH_CREATE
from tests.unit.server.replica.minicluster import Member, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder, put_group
from tests.unit.server.store.watching import RecordingSink

NO_ROOM = SimpleNamespace(overlay_bytes_max=-1, overlay_records_max=-1)
"""Limits with which a store applies nothing."""


class Sink(RecordingSink):
    def __init__(self) -> None:
        super().__init__()
        self.created: dict[int, int] = {}

    def on_created(self, tag: int, watcher: Any, revision: int) -> None:
        self.created[tag] = revision


def watch(member: Member, sink: Sink, tag: int = 1, start: int = 0) -> None:
    member.service.watch_service.open([WATCH_CREATE, b"\0", b"\0", start, 0], sink, tag, 1_000_000)


def write(cluster: MiniCluster, leader: Member, *keys: str) -> None:
    leader.service.submit_writes(put_group(ResponseRecorder(), *keys))
    cluster.settle()
