"""The native protocol: groups in, answers out, and no input of a client harms the daemon."""

import asyncio
import random
import tracemalloc
from collections.abc import Callable
from time import perf_counter
from typing import Any

import msgpack
import pytest

from raftkv.common.limits import Limits
from raftkv.server.protocols.budgets.buffers import BufferBudget
from raftkv.server.protocols.budgets.time_slices import TimeSlices
from raftkv.server.protocols.native import connection as native
from raftkv.server.protocols.native.connection import NativeConnection, RequestBuffers
from raftkv.wire import builders
from raftkv.wire.commands import GET, LEASE_GRANT, PUT, SERIALIZABLE, as_read, decode_batch
from raftkv.wire.pools import CREATE, POOL_CONFIGURE
from raftkv.wire.protocol import (
    ACK,
    BACKUP_READ,
    DEFRAGMENT,
    FORWARD,
    HELLO,
    PING,
    PREFACE,
    STATUS,
    WATCH_CREATE,
    hello_options,
)
from tests.support.cases import first_quick
from tests.support.junk import changed
from tests.support.member_loop import Run
from tests.support.seeds import seeds
from tests.unit.server.protocols.native.native_client import (
    SESSION,
    FakeApi,
    FakeBackups,
    FakeTransport,
    NativeClient,
    in_loop,
    put,
)


def test_requests_of_one_read_are_answered_in_one_write_group(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        assert client.greet() == [[1, [0, {"member_name": "n1"}]]]
        client.send([0, 0, [ACK, 1, True]], put(2, 1, b"a"), put(3, 2, b"b"), [4, 0, [GET, 0, b"a"]], [5, 0, [PING]])
        by_id = dict(client.answers())
        assert set(by_id) == {2, 3, 4, 5}
        assert by_id[2][0] == by_id[3][0] == 0
        assert by_id[5] == [0]
        assert len([save for save in client.member.journal.saves if any(entry.kind == 1 for entry in save[1])]) <= 3

    in_loop(run, scenario)


def test_a_retry_of_a_sequence_gets_the_first_answer(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.send([0, 0, [ACK, 1, True]], put(2, 1))
        first = dict(client.answers())[2]
        client.send(put(3, 1, value=b"again"))
        assert dict(client.answers())[3] == first

    in_loop(run, scenario)


@pytest.mark.slow
def test_an_entry_holds_no_more_small_writes_than_can_be_applied_in_one_go(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        before = len(client.member.journal.saves)
        client.send([0, 0, [ACK, 1, True]], *(put(2 + n, 1 + n, b"%d" % n, b"") for n in range(6000)))
        assert len(client.answers()) == 6000
        entries = [entry for save in client.member.journal.saves[before:] for entry in save[1]]
        sizes = [sum(len(group[5]) for group in decode_batch(entry.data)[1]) for entry in entries]
        assert sum(sizes) == 6000
        assert max(sizes) <= 2048, "ten milliseconds of the loop"

    in_loop(run, scenario)


def test_frames_may_be_cut_anywhere(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        hello = [1, 0, [HELLO, hello_options(cluster_name=None, session=SESSION, client="test")]]
        stream = PREFACE + b"".join(map(msgpack.packb, (hello, [0, 0, [ACK, 1, True]], put(2, 1), [3, 0, [STATUS]])))
        for position in range(len(stream)):
            client.connection.data_received(stream[position : position + 1])
        assert {answer[0] for answer in client.answers()} == {1, 2, 3}

    in_loop(run, scenario)


@pytest.mark.parametrize("piece_bytes", [100_000, 262_144, 1_000_000])
def test_large_requests_may_be_cut_anywhere_and_leave_no_large_buffer(run: Run, piece_bytes: int) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        value = random.Random(1).randbytes(400_000)
        messages = [[0, 0, [ACK, 1, True]], put(2, 1, b"a", value), put(3, 2, b"b", value), [4, 0, [GET, 0, b"b"]]]
        stream = b"".join(map(msgpack.packb, messages))
        for start in range(0, len(stream), piece_bytes):
            client.connection.data_received(stream[start : start + piece_bytes])
        assert {answer[0] for answer in client.answers()} == {2, 3, 4}
        client.send([5, 0, [GET, 0, b"a"]])
        assert value in msgpack.packb(client.answers())
        assert client.connection._part is None, "its buffer would stay as large for ever"

    in_loop(run, scenario)


def test_large_requests_that_arrive_in_part_share_a_limit(run: Run) -> None:
    """The connection that exceeds it is refused. Others continue, and what it held may be used again."""

    def scenario() -> None:
        client = NativeClient()
        buffers = RequestBuffers(Limits(), BufferBudget(250_000))
        request = msgpack.packb(put(2, 1, b"a", bytes(200_000)))
        connections = []
        for _ in range(3):
            connection = NativeConnection(client.api, buffers)
            transport = FakeTransport()
            connection.connection_made(transport)
            connection.data_received(
                PREFACE + msgpack.packb([1, 0, [HELLO, hello_options(cluster_name=None, session=SESSION, client="t")]])
            )
            connections.append((connection, transport))
            connection.data_received(request[:150_000])
            if transport.is_closed:
                assert b"overloaded" in transport.written
                connection.connection_lost(None)
        assert [transport.is_closed for _, transport in connections] == [False, True, True]
        connections[0][0].data_received(request[150_000:])
        client.cluster.settle()
        assert not connections[0][1].is_closed
        assert buffers.budget.bytes == 0

    in_loop(run, scenario)


def test_defragment_is_passed_to_the_member(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.send([2, 0, [DEFRAGMENT]])
        assert client.answers() == [[2, [0, {"before_bytes": 2, "after_bytes": 1, "seconds": 0.5}]]]

    in_loop(run, scenario)


def test_bad_requests_are_refused_one_by_one(run: Run) -> None:
    def scenario() -> None:
        limits = Limits(key_bytes_max=8, value_bytes_max=8)
        client = NativeClient(limits)
        client.greet()
        client.send(
            put(2, 0, b"k" * 9),
            put(3, 0, b"k", b"v" * 9),
            put(4, 0, b""),
            [5, 0, [PUT, 0, "text", b"v", 0, 0]],
            [6, 0, [4711, 0]],
            [7, 0, [GET, SERIALIZABLE, b""]],
            put(8, 0, b"good"),
        )
        codes = {request_id: answer[1] if answer[0] else "ok" for request_id, answer in client.answers()}
        assert codes == {
            2: "key_too_large",
            3: "value_too_large",
            4: "key_empty",
            5: "invalid_request",
            6: "unsupported",
            7: "key_empty",
            8: "ok",
        }
        assert not client.transport.is_closed

    in_loop(run, scenario)


@pytest.mark.parametrize(
    "message",
    [1, "x", [1], [1, 2, 3], [1, 0, []], ["1", 0, [PING]], [1, -1, [PING]], [-1, 0, [PING]], [1, 0, ["put"]], {"a": 1}],
)
def test_a_malformed_request_closes_the_connection_with_a_reason(run: Run, message: Any) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.send(put(2, 0), message)
        by_id = dict(client.answers())
        assert by_id[0][1] == "protocol_error"
        assert by_id[2][0] == 0, "what came before in good order is served"
        assert client.transport.is_closed

    in_loop(run, scenario)


def test_a_request_before_hello_closes_the_connection(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.connection.data_received(PREFACE)
        client.send(put(1, 0))
        assert client.answers()[0][1][1] == "protocol_error"
        assert client.transport.is_closed

    in_loop(run, scenario)


def test_a_pinned_cluster_name_that_differs_is_refused_with_both_names(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        ((_, answer),) = client.greet(cluster_name="prod")
        assert answer[1] == "cluster_mismatch"
        assert "prod" in answer[3]
        assert "mini" in answer[3]
        assert client.transport.is_closed

    in_loop(run, scenario)


def test_a_connection_with_too_much_in_flight_is_not_read_until_answers_went_out(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient(Limits(connection_in_flight_requests_max=4))
        client.greet()
        client.send(*[put(number, 0) for number in range(2, 9)])
        assert client.transport.is_paused
        assert len(client.answers()) == 7
        assert not client.transport.is_paused

    in_loop(run, scenario)


def test_requests_of_a_client_that_does_not_read_responses_are_not_read(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.connection.pause_writing()
        assert client.transport.is_paused
        client.connection.resume_writing()
        assert not client.transport.is_paused

    in_loop(run, scenario)


def test_writes_are_forwarded_and_reads_are_not(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.send(
            [2, 1_000, [FORWARD, SESSION, True, 1, [PUT, 1, b"k", b"v", 0, 0]]],
            [3, 1_000, [FORWARD, None, False, 0, [GET, 0, b"k"]]],
        )
        by_id = dict(client.answers())
        assert by_id[2][0] == 0
        assert by_id[3][1] == "invalid_request"

    in_loop(run, scenario)


def test_answers_for_a_closed_connection_are_dropped(run: Run) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        client.send(put(2, 0))
        client.connection.connection_lost(None)
        assert client.answers() == []

    in_loop(run, scenario)


REQUESTS = [
    put(2, 0),
    put(3, 1),
    [0, 0, [ACK, 1, True]],
    [4, 0, [GET, 0, b"a"]],
    [5, 0, [PING]],
    [6, 0, [STATUS]],
    [7, 0, [DEFRAGMENT]],
    [8, 0, [LEASE_GRANT, 0, 7, 60_000]],
    [9, 0, [WATCH_CREATE, b"k", b"", 0, 0]],
    [10, 1_000, [FORWARD, SESSION, True, 1, [PUT, 1, b"k", b"v", 0, 0]]],
    [11, 0, [HELLO, {"session": SESSION}]],
]


@pytest.mark.slow
def test_no_message_breaks_the_native_handler(run: Run) -> None:
    def scenario() -> None:
        for _ in range(300):
            client = NativeClient()
            client.greet()
            client.send(*(changed(random.choice(REQUESTS)) for _ in range(random.randrange(1, 6))))
            if not client.transport.is_closed:
                client.connection.data_received(random.randbytes(random.randrange(40)))
            client.answers()
            client.connection.connection_lost(None)
            assert client.member.service.is_idle

    in_loop(run, scenario)


def random_messages(source: random.Random) -> list[Any]:
    """Runs of puts and gets, with others that are nearly the same or no requests."""
    messages: list[Any] = []
    sequence = 1
    for request_id in range(2, 80):
        key = source.choice((b"a", b"b", b"", b"long" * 10))
        value = b"v" * source.choice((0, 5, 200))
        kinds: list[Any] = [[PUT, sequence, key, value, 0, 0]] * 8 + [[GET, 0, key]] * 8
        kinds += [[GET, SERIALIZABLE, key], [GET, 0, "text"], [PUT, sequence, key, value, 5, 0], [PUT, sequence, key]]
        messages.append([request_id, source.choice((0, 1_000)), source.choice(kinds)])
        sequence += 1
    if source.random() < 0.3:
        noise = source.choice(([1], {1: 2, 3: 4, 5: 6}, [-1, 0, [GET, 0, b"a"]], [5, 0, []], [5, 0, 7], 5, "abc"))
        messages.insert(source.randrange(len(messages)), noise)
    return messages


@pytest.mark.parametrize("seed", seeds(5, 20))
def test_runs_of_puts_and_gets_are_taken_like_single_ones(seed: int, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def scenario() -> None:
        messages = random_messages(random.Random(seed))
        seen = []
        for takes_runs in (True, False):
            if not takes_runs:
                monkeypatch.setattr(native, "_columns", lambda messages: ((), (), ()))
            client = NativeClient(Limits(entry_bytes_max=20_000, key_bytes_max=20))
            client.greet()
            client.send(*messages)
            answers = client.answers()
            entries = [entry.data for save in client.member.journal.saves for entry in save[1]]
            seen.append((answers, client.transport.is_closed, entries))
        assert seen[0] == seen[1]

    in_loop(run, scenario)


async def turns_pass(client: NativeClient, is_done: Callable[[], bool]) -> int:
    """How many turns of the event loop it takes."""
    for turn in range(10_000):
        if is_done():
            return turn
        await asyncio.sleep(0)
        client.cluster.settle()
    raise AssertionError("it is never done")


class SlowApi(FakeApi):
    """Each status takes a millisecond."""

    statuses = 0

    def status(self, shows_names):
        self.statuses += 1
        began_s = perf_counter()
        while perf_counter() - began_s < 0.001:
            pass
        return {}


SLOW_REQUESTS = {
    "status": lambda number: [number, 0, [STATUS]],
    "status after other requests": lambda number: [number, 0, [STATUS if number % 4 else PING]],
}


@pytest.mark.slow
@pytest.mark.parametrize("request_of", SLOW_REQUESTS.values(), ids=SLOW_REQUESTS.keys())
@pytest.mark.parametrize("greets_first", [True, False])
def test_many_requests_of_one_read_leave_turns_to_others(run: Run, request_of, greets_first):
    async def scenario() -> None:
        client = NativeClient(time_slices=TimeSlices())
        client.api.view = view = SlowApi(client.member.service)
        requests = [request_of(number) for number in range(2, 202)]
        if greets_first:
            client.greet()
            client.send(*requests)
        else:
            client.connection.data_received(PREFACE)
            client.send([1, 0, [HELLO, hello_options(cluster_name=None, session=None, client="t")]], *requests)
        assert view.statuses <= 16, "another client would wait for more"
        assert client.transport.is_paused
        answers = []

        def is_done() -> bool:
            answers.extend(client.answers())
            return len(answers) >= len(requests) + (not greets_first)

        assert await turns_pass(client, is_done) >= 8
        assert [answer[0] for answer in answers][-200:] == list(range(2, 202))
        assert not client.transport.is_paused
        assert client.connection._buffers.budget.bytes == 0

    run(scenario())


def test_parts_of_a_backup_wait_until_answers_were_read(run: Run):
    """The answers of all requests in one read would take a hundred times the limit."""

    class Backups(FakeBackups):
        def __init__(self):
            self.waiting = []

        def read(self, backup_id, offset, size_bytes, done):
            self.waiting.append(done)

    async def scenario() -> None:
        client = NativeClient(time_slices=TimeSlices())
        client.greet()
        backups = client.api.backups = Backups()
        client.send(*([number, 0, [BACKUP_READ, 1, 0, 1 << 20]] for number in range(2, 1602)))
        answered = 0
        while answered < 1600:
            await turns_pass(client, lambda: bool(backups.waiting))
            assert len(backups.waiting) <= 32
            for done in backups.waiting[:]:
                backups.waiting.remove(done)
                done([0, b"part"])
                answered += 1
        assert len(client.answers()) == 1600

    run(scenario())


def test_a_refused_connection_ends_although_its_client_reads_nothing(run: Run, monkeypatch):
    monkeypatch.setattr(native, "CLOSE_TIMEOUT_S", 0.01)

    async def scenario() -> None:
        client = NativeClient()
        ended = asyncio.Event()
        client.transport.abort = ended.set
        client.greet()
        client.send("no request")
        assert client.transport.is_closed
        await asyncio.wait_for(ended.wait(), 5)

    run(scenario())


def test_a_request_over_the_limit_is_refused_by_name(run: Run):
    """However it arrives: announced, whole, and in parts."""

    def scenario() -> None:
        limits = Limits(value_bytes_max=1000, request_bytes_max=1000, key_bytes_max=100)
        whole = msgpack.packb(put(2, 0, b"k", bytes(200_000)))
        for pieces in ([whole], [whole[:10], whole[10:]], [whole[:20]], [whole[:12], whole[12:100]]):
            client = NativeClient(limits)
            client.greet()
            for piece in pieces:
                client.connection.data_received(piece)
            ((request_id, answer),) = client.answers()
            assert (request_id, answer[1]) == (0, "request_too_large")
            assert "request_bytes_max" in answer[3]
            assert client.transport.is_closed

    in_loop(run, scenario)


TINY_ITEMS = {
    "a long list": msgpack.packb([3, 0, [98, [[]] * 100_000]]),
    "many short lists": msgpack.packb([3, 0, [98, [[{}] * 10] * 8_000]]),
    "lists that only announce their items": b"\x93\x03\x00" + b"\xdd\x00\x02\x00\x00" * 500,
}


@pytest.mark.parametrize("data", first_quick(TINY_ITEMS.values()), ids=TINY_ITEMS.keys())
def test_a_request_of_tiny_items_in_one_read_is_refused_before_it_is_decoded(run: Run, data: bytes) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet()
        received = msgpack.packb([2, 0, [PING]]) + data
        tracemalloc.start()
        try:
            client.connection.data_received(received)
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak_bytes < 10 * len(data) + 100_000
        assert [(request_id, *answer[1:2]) for request_id, answer in client.answers()] == [
            (2,),
            (0, "request_too_large"),
        ]
        assert client.transport.is_closed

    in_loop(run, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("read_bytes", [1 << 20, 10_000])
def test_a_valid_request_of_many_items_is_taken_however_it_arrives(run: Run, read_bytes: int) -> None:
    def scenario() -> None:
        client = NativeClient()
        client.greet(session=None)
        machines = {f"machine-{number}": dict.fromkeys("abcdefghijklmnop", 1_000) for number in range(1_000)}
        data = msgpack.packb([2, 0, [POOL_CONFIGURE, 0, "p", CREATE, {"machines": machines}]])
        for start in range(0, len(data), read_bytes):
            client.connection.data_received(data[start : start + read_bytes])
        assert client.answers() == [[2, [0, 1]]]

    in_loop(run, scenario)


@pytest.mark.slow
def test_a_member_keeps_no_buffer_of_a_large_answer(run: Run) -> None:
    def scenario() -> None:
        client, value = NativeClient(), bytes(1 << 20)
        client.greet()
        client.connection.data_received(msgpack.packb([2, 0, builders.put(b"k", value)]))
        client.cluster.settle()
        tracemalloc.start()
        try:
            read = as_read(builders.txn([], [builders.range_(b"k", b"")] * 16))
            client.connection.data_received(msgpack.packb([3, 0, read]))
            client.cluster.settle()
            assert len(client.transport.written) > 16 * len(value)
            client.transport.written.clear()
            assert tracemalloc.get_traced_memory()[0] < 4 * len(value)
        finally:
            tracemalloc.stop()

    in_loop(run, scenario)
