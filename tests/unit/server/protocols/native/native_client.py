"""A client of the native protocol on a fake transport."""

from collections.abc import Callable
from typing import Any, Iterable

import msgpack

from raftkv.common.limits import Limits
from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.server.protocols.native.connection import NativeConnection, RequestBuffers
from raftkv.wire.commands import PUT, Answer
from raftkv.wire.protocol import HELLO, PREFACE, hello_options
from tests.support.member_loop import Run
from tests.unit.server.replica.minicluster import Member, MiniCluster

SESSION = b"s" * 16


class FakeTransport:
    def __init__(self) -> None:
        self.written = bytearray()
        self.is_closed = False
        self.is_paused = False
        self.unsent_bytes = 0

    def get_write_buffer_size(self) -> int:
        return self.unsent_bytes

    def write(self, data: bytes) -> None:
        self.written += data

    def writelines(self, parts: Iterable[bytes]) -> None:
        self.write(b"".join(parts))

    def close(self) -> None:
        self.is_closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def get_extra_info(self, name: str) -> None: ...

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def set_write_buffer_limits(self, high: int) -> None: ...


class FakeDefragmentation:
    def start(self, done: Callable[[Answer], None]) -> None:
        done([0, {"before_bytes": 2, "after_bytes": 1, "seconds": 0.5}])


class FakeBackups:
    def open(self, *, is_stale, confirms):
        return 1

    def wait(self, backup_id, done):
        done([0, {"id": backup_id, "size_bytes": 10}])

    def read(self, backup_id, offset, size_bytes, done):
        done([0, b""])

    def note_client(self, backup_id, is_disconnected): ...

    def close(self, backup_id): ...


class FakeApi:
    """A LocalApi that is its own status view and usage report."""

    cluster_name = "mini"
    backups = FakeBackups()
    defragmentation = FakeDefragmentation()

    def __init__(self, service) -> None:
        self.service = service
        self.view = self.usage = self

    def is_root(self, caller) -> bool:
        return True

    def hello(self) -> dict[str, Any]:
        return {"member_name": "n1"}

    def status(self, shows_names) -> dict[str, Any]:
        return {"role": "leader"}

    def members(self) -> list[dict[str, Any]]:
        return []

    def move_leader(self, target: str, done: Callable[[Answer], None]) -> None:
        done([0, {"leader": target}])


class NativeClient:
    """A client of a one-member cluster."""

    def __init__(self, limits: Limits | None = None, time_slices: TimeSlices | None = None) -> None:
        self.cluster = MiniCluster(limits, size=1)
        self.member: Member = self.cluster.elect()
        self.transport = FakeTransport()
        self.api = FakeApi(self.member.service)
        # These scenarios do not leave the event loop a turn, so everything is carried out in the first one.
        buffers = RequestBuffers(limits or Limits(), time_slices=time_slices or TimeSlices(slice_s=60))
        self.connection = NativeConnection(self.api, buffers)
        self.connection.connection_made(self.transport)
        self._unpacker = msgpack.Unpacker(raw=False, strict_map_key=False)

    def send(self, *messages: Any) -> None:
        self.connection.data_received(b"".join(map(msgpack.packb, messages)))

    def greet(self, **options: Any) -> list[Any]:
        self.connection.data_received(PREFACE)
        wanted = hello_options(cluster_name=None, session=SESSION, client="test")
        self.send([1, 0, [HELLO, {**wanted, **options}]])
        return self.answers()

    def answers(self) -> list[Any]:
        self.cluster.settle()
        return self.take_answers()

    def take_answers(self) -> list[Any]:
        """What the member has sent so far."""
        data, self.transport.written = bytes(self.transport.written), bytearray()
        self._unpacker.feed(data)
        return list(self._unpacker)


def put(request_id: int, sequence: int, key: bytes = b"k", value: bytes = b"v") -> list[Any]:
    return [request_id, 1_000, [PUT, sequence, key, value, 0, 0]]


def in_loop(run: Run, scenario: Callable[[], None]) -> None:
    async def main() -> None:
        scenario()

    run(main())
