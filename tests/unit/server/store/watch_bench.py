"""Drives a store with watchers."""

from typing import Any

from raftkv.common.limits import MIB, Limits
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.watch.delivery import WatchHub
from raftkv.server.store.watch.watcher import Watcher
from raftkv.wire.protocol import WATCH_CREATE
from tests.unit.server.store.stores import Driver
from tests.unit.server.store.watching import RecordingSink

LIMITS = Limits(
    map_bytes=64 * MIB,
    watch_queue_events_max=8,
    watch_fragment_bytes=400,
    watch_progress_interval_ms=1000,
    watchers_max=9,
)


class Bench:
    def __init__(self) -> None:
        self.driver = Driver(MemoryKeyspace(), LIMITS)
        self.hub = WatchHub(LIMITS)
        self.driver.store.attach_watch_hub(self.hub)
        self.sink = RecordingSink()
        self.tag = 0

    def watch(
        self, key: bytes, end: bytes = b"", start: int = 0, flags: int = 0, sink: RecordingSink | None = None
    ) -> int:
        self.tag += 1
        self.watcher: Watcher
        self.watcher, self.revision = self.hub.create(
            [WATCH_CREATE, key, end, start, flags], sink or self.sink, self.tag
        )
        return self.tag

    def settle(self) -> None:
        for _ in range(10_000):
            if not self.hub.has_backlog:
                return
            self.hub.step()
        raise AssertionError("the hub does not come to rest")

    def apply(self, *commands: Any) -> None:
        self.driver.apply(*commands)
        self.settle()
