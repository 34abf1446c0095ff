"""Lease requests over the native protocol: beside reads and writes, forwarded, and malformed."""

from typing import Any

from raftkv.common.limits import Limits
from raftkv.wire.commands import GUARDED, LEASE_GRANT, LEASE_REVOKE, LEASE_TTL, LEASES, PUT, WITH_KEYS
from raftkv.wire.protocol import ACK, FORWARD, KEEP_ALIVE
from tests.support.member_loop import Run
from tests.unit.server.protocols.native.native_client import NativeClient, in_loop

TTL_MS = 10_000


def granted(limits: Limits | None = None) -> NativeClient:
    """A connection, and lease 7 with a key on it, at revision 2."""
    client = NativeClient(limits)
    client.greet()
    client.send([0, 0, [ACK, 1, True]], [2, 0, [LEASE_GRANT, 1, 7, TTL_MS]], [3, 0, [PUT, 2, b"k", b"v", 7, 0]])
    assert dict(client.answers()) == {2: [0, 1, 7, TTL_MS], 3: [0, 2, None]}
    return client


def test_lease_requests_of_one_read_are_answered_together(run: Run) -> None:
    def scenario() -> None:
        client = granted()
        requests: list[list[Any]] = [
            [4, 0, [KEEP_ALIVE, [7, 8]]],
            [5, 0, [LEASE_TTL, WITH_KEYS, 7]],
            [6, 0, [LEASES, 0]],
            [7, 0, [LEASES, 1]],
            [8, 0, [LEASE_TTL, 0, 8]],
        ]
        client.send(*requests)
        assert dict(client.answers()) == {
            4: [0, 2, [TTL_MS, 0]],
            5: [0, 2, TTL_MS, TTL_MS, [b"k"]],
            6: [0, 2, [7]],
            7: [0, 2, [7]],
            8: [0, 2, -1, 0, []],
        }
        assert client.member.service.is_idle

    in_loop(run, scenario)


def test_lease_requests_and_guarded_writes_are_forwarded(run: Run) -> None:
    def scenario() -> None:
        client = granted()
        client.send(
            [4, 1_000, [FORWARD, None, False, 0, [KEEP_ALIVE, [7]]]],
            [5, 1_000, [FORWARD, None, False, 0, [LEASE_TTL, 0, 7]]],
            [6, 1_000, [FORWARD, None, False, 0, [GUARDED, 0, [[b"k", 2]], [PUT, 0, b"g", b"v", 0, 0]]]],
            [7, 1_000, [FORWARD, None, False, 0, [KEEP_ALIVE, "7"]]],
        )
        answers = dict(client.answers())
        assert answers[4][:1] + answers[4][2:] == [0, [TTL_MS]]
        assert answers[5][2:] == [TTL_MS, TTL_MS, []]
        assert answers[6][0] == 0
        assert answers[7][1] == "invalid_request"

    in_loop(run, scenario)


def test_malformed_lease_requests_are_refused_one_by_one(run: Run) -> None:
    def scenario() -> None:
        client = granted(Limits(keep_alive_leases_max=2))
        bad: list[list[Any]] = [
            [KEEP_ALIVE],
            [KEEP_ALIVE, []],
            [KEEP_ALIVE, 7],
            [KEEP_ALIVE, [7, 7, 7]],
            [KEEP_ALIVE, ["7"]],
            [KEEP_ALIVE, [2**63]],
            [KEEP_ALIVE, [7], 0],
            [LEASE_TTL, 0],
            [LEASE_TTL, 0, None],
            [LEASE_TTL, 1, 7],
            [LEASES, 8],
            [LEASE_REVOKE, 0, 2**64 - 1],
            [LEASE_GRANT, 0, 7.5, 1],
        ]
        client.send(*([10 + number, 0, command] for number, command in enumerate(bad)), [99, 0, [KEEP_ALIVE, [7]]])
        answers = dict(client.answers())
        assert answers.pop(99) == [0, 2, [TTL_MS]]
        assert {answer[1] for answer in answers.values()} == {"invalid_request"}
        assert len(answers) == len(bad)
        assert not client.transport.is_closed

    in_loop(run, scenario)
