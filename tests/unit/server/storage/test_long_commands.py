"""No request holds a member for longer than a heartbeat interval, however many keys it is about.

CPU time of the thread is measured, so that a busy machine does not matter. In one go, each of these took several times
as long as is allowed.
"""

import asyncio
import time
from typing import Any

import pytest

from raftkv.wire.commands import (
    COMPARE_VERSION,
    COUNT_ONLY,
    DELETE_RANGE,
    GREATER,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    READ_TXN,
    SORT_CREATE,
    SORT_DESCEND,
    TXN,
)
from raftkv.wire.pools import CREATE, POOL_REQUEST, POOL_SET
from raftkv.wire.protocol import ACK, new_packer
from tests.unit.server.protocols.native.test_connection import NativeClient
from tests.unit.server.store.stores import ranged

KEYS = 30_000
HEARTBEAT_S = 0.1
ALL = (b"k/", b"k0")
EXISTS = [GREATER, COMPARE_VERSION, b"k/", 0, b"k0"]

REQUESTS: dict[str, list[list[Any]]] = {
    "count": [ranged(*ALL, flags=COUNT_ONLY)],
    "first key": [ranged(*ALL, limit=1)],
    "last created key": [ranged(*ALL, limit=1, order=SORT_DESCEND, target=SORT_CREATE)],
    "compare and range, read only": [[READ_TXN, 0, [EXISTS], [ranged(*ALL), ranged(*ALL)], []]],
    "compare and range": [[TXN, 0, [EXISTS], [ranged(*ALL), [PUT, 0, b"a", b"", 0, 0]], []]],
    "1,000 requests of a pool": [
        [POOL_SET, 0, "p", CREATE, {"capacity": {"gpu": 1, "mem": 100}, "backfill": True}],
        *([POOL_REQUEST, 0, f"r{number}", 8, {"p": {"gpu": 1}}, {}] for number in range(1_000)),
    ],
    "end of a lease": [[LEASE_REVOKE, 0, 7]],  # with half of the keys
    "delete": [[DELETE_RANGE, 0, *ALL, 0]],
}


def failures(answers: list[Any]) -> list[Any]:
    return [answer for _, answer in answers if answer[0]]


class TimedClient(NativeClient):
    """Sends requests, and measures the turns of the member's loop."""

    def __init__(self) -> None:
        super().__init__()
        self._pack = new_packer().pack
        self._sequence = 0
        self.greet()

    async def longest_turn_s(self, commands: list[list[Any]]) -> float:
        frames = [self._pack([0, 0, [ACK, self._sequence + 1, self._sequence == 0]])]
        for number, command in enumerate(commands):
            is_write = command[0] < 64
            self._sequence += is_write
            numbered = [command[0], self._sequence, *command[2:]] if is_write else command
            frames.append(self._pack([number + 1, 60_000, numbered]))
        times: list[float] = []
        data = b"".join(frames)
        for start in range(0, len(data), 65_536):
            began = time.thread_time()
            self.connection.data_received(data[start : start + 65_536])
            times.append(time.thread_time() - began)
        answers: list[Any] = []
        while len(answers) < len(commands):
            began = time.thread_time()
            self.member.turn()
            times.append(time.thread_time() - began)
            began = time.thread_time()
            await asyncio.sleep(0)  # requests that waited for the answers to others
            times.append(time.thread_time() - began)
            answers += self.take_answers()
        assert not failures(answers)
        return max(times)


@pytest.mark.slow
def test_no_request_holds_a_member_for_a_heartbeat() -> None:
    async def main() -> None:
        client = TimedClient()
        await client.longest_turn_s([[LEASE_GRANT, 0, lease, 60_000] for lease in (7, 8)])
        for start in range(0, KEYS, 1_000):
            names = [b"k/%06d" % number for number in range(start, start + 1_000)]
            await client.longest_turn_s([[PUT, 0, name, b"v" * 20, 7 * (start < KEYS // 2), 0] for name in names])
        assert client.member.storage.store.read(ranged(*ALL, flags=COUNT_ONLY))[4] == KEYS
        held_s = {name: await client.longest_turn_s(commands) for name, commands in REQUESTS.items()}
        assert not {name: seconds for name, seconds in held_s.items() if seconds > HEARTBEAT_S}, held_s
        assert client.member.storage.store.read(ranged(*ALL, flags=COUNT_ONLY))[4] == 0

    asyncio.run(main())
