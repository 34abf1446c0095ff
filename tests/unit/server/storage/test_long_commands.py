"""No request holds a member for longer than a heartbeat interval, however many keys it is about.

The lines that a turn of the loop executes are counted. Even the CPU time of a turn varies threefold between runs,
with page faults and garbage collection. Work inside of LMDB and msgpack is not counted.
"""

import asyncio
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
from tests.support.line_count import counting_lines
from tests.unit.server.protocols.native.native_client import NativeClient
from tests.unit.server.store.stores import ranged

KEYS = 30_000
TURN_LINES_MAX = 250_000  # These take about 40 ms, and a heartbeat interval is 100 ms.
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


class CountingClient(NativeClient):
    """Sends requests, and counts the lines in the turns of the member's loop."""

    def __init__(self) -> None:
        super().__init__()
        self._pack = new_packer().pack
        self._sequence = 0
        self.greet()

    async def longest_turn(self, commands: list[list[Any]]) -> int:
        frames = [self._pack([0, 0, [ACK, self._sequence + 1, self._sequence == 0]])]
        for number, command in enumerate(commands):
            is_write = command[0] < 64
            self._sequence += is_write
            numbered = [command[0], self._sequence, *command[2:]] if is_write else command
            frames.append(self._pack([number + 1, 60_000, numbered]))
        lines: list[int] = []
        data = b"".join(frames)
        for start in range(0, len(data), 65_536):
            with counting_lines(lines):
                self.connection.data_received(data[start : start + 65_536])
        answers: list[Any] = []
        while len(answers) < len(commands):
            with counting_lines(lines):
                self.member.turn()
            with counting_lines(lines):
                await asyncio.sleep(0)  # requests that waited for the answers to others
            answers += self.take_answers()
        assert not failures(answers)
        return max(lines)


@pytest.mark.long
@pytest.mark.plain_build
def test_no_request_holds_a_member_for_a_heartbeat() -> None:
    async def main() -> None:
        client = CountingClient()
        await client.longest_turn([[LEASE_GRANT, 0, lease, 60_000] for lease in (7, 8)])
        for start in range(0, KEYS, 1_000):
            names = [b"k/%06d" % number for number in range(start, start + 1_000)]
            await client.longest_turn([[PUT, 0, name, b"v" * 20, 7 * (start < KEYS // 2), 0] for name in names])
        assert client.member.storage.store.read(ranged(*ALL, flags=COUNT_ONLY))[4] == KEYS
        lines = {name: await client.longest_turn(commands) for name, commands in REQUESTS.items()}
        assert not {name: count for name, count in lines.items() if count > TURN_LINES_MAX}
        assert client.member.storage.store.read(ranged(*ALL, flags=COUNT_ONLY))[4] == 0

    asyncio.run(main())
