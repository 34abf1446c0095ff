"""The response sink and the deadline for tests of requests by users."""

from typing import Any

from tests.unit.server.store.watching import RecordingSink

FAR_MS = 1 << 40


class Sink(RecordingSink):
    """What a protocol handler receives for its watches."""

    def __init__(self) -> None:
        super().__init__()
        self.created: dict[int, Any] = {}

    def on_created(self, tag: int, watcher: Any, revision: int) -> None:
        self.created[tag] = watcher
