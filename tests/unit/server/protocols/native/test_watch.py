"""Watches and waits over the native protocol, also of slow and disconnected clients."""

from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.server.protocols.budgets.answers import AnswerBudget
from raftkv.wire.commands import COMPACT, DELETE_RANGE, PUT, TXN
from raftkv.wire.protocol import WAIT, WAIT_VALUES, WATCH_CANCEL, WATCH_CREATE, WATCH_EVENTS, WATCH_PROGRESS
from raftkv.wire.watching import UNTIL_EXISTS, WATCH_PREV_KV, WATCH_PROGRESS_NOTIFY
from tests.support.member_loop import Run
from tests.unit.server.protocols.native.native_client import NativeClient, in_loop


def watching_line(limits: Limits | None = None) -> NativeClient:
    client = NativeClient(limits)
    client.greet(session=None)
    return client


def put(request_id: int, key: bytes, value: bytes = b"v") -> list[Any]:
    return [request_id, 1_000, [PUT, 0, key, value, 0, 0]]


def create(request_id: int, key: bytes, end: bytes = b"", start: int = 0, flags: int = 0) -> list[Any]:
    return [request_id, 0, [WATCH_CREATE, key, end, start, flags]]


def pushed(answers: list[Any], tag: int) -> list[Any]:
    return [answer for request_id, answer in answers if request_id == tag]


def test_created_then_events_then_canceled(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(create(7, b"k", flags=WATCH_PREV_KV), create(8, b"\0", b"\0"))
        assert client.answers() == [[7, [0, WATCH_CREATE, 1]], [8, [0, WATCH_CREATE, 1]]]
        client.send(put(9, b"k", b"1"), [10, 0, [DELETE_RANGE, 0, b"k", b"", 0]])
        answers = client.answers()
        first, second = [0, [b"k", 2, 2, 1, 0, b"1"], None], [1, [b"k", 0, 3, 0, 0, b""], None]
        assert pushed(answers, 7) == [[0, WATCH_EVENTS, 3, False, [first, [*second[:2], first[1]]]]]
        assert pushed(answers, 8) == [[0, WATCH_EVENTS, 3, False, [first, second]]]
        client.send([11, 0, [WATCH_CANCEL, 7]], [12, 0, [WATCH_CANCEL, 7]], put(13, b"k"))
        answers = client.answers()
        assert (pushed(answers, 11), pushed(answers, 12), pushed(answers, 7)) == ([[0, True]], [[0, False]], [])
        assert len(pushed(answers, 8)) == 1

    in_loop(run, scenario)


def test_history_a_transaction_and_the_end_of_history(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(put(2, b"a"), [3, 0, [TXN, 0, [], [[PUT, 0, b"a", b"1", 0, 0], [PUT, 0, b"b", b"2", 0, 0]], []]])
        client.answers()
        client.send(create(4, b"\0", b"\0", 2), [5, 0, [WATCH_PROGRESS]])
        answers = client.answers()
        assert [kv[:3] for _, kv, _ in pushed(answers, 4)[1][4]] == [[b"a", 2, 2], [b"a", 2, 3], [b"b", 3, 3]]
        client.send([6, 0, [COMPACT, 0, 3]], create(7, b"a", start=2))
        client.answers()
        client.send(create(8, b"a", start=2), [9, 0, [WATCH_PROGRESS]])
        answers = client.answers()
        assert pushed(answers, 8)[0][:2] == [1, "compacted"]
        assert pushed(answers, 8)[0][4] == {"compact_revision": 3}
        assert pushed(answers, 9) == [[0, 3]]

    in_loop(run, scenario)


@pytest.mark.parametrize(
    "command",
    [
        [WATCH_CREATE, b"k", b"", 0],
        [WATCH_CREATE, "k", b"", 0, 0],
        [WATCH_CREATE, b"k", None, 0, 0],
        [WATCH_CREATE, b"k", b"", 1 << 63, 0],
        [WATCH_CREATE, b"k", b"", 0, 64],
        [WATCH_CREATE, b"b", b"a", 0, 0],
        [WATCH_CREATE, b"k" * 20_000, b"", 0, 0],
        [WATCH_CANCEL, b"7"],
        [WAIT, 0, True, [], 0],
        [WAIT, 0, True, [b""], 0],
        [WAIT, 0, True, ["k"], 0],
        [WAIT, 0, 1, [b"k"], 0],
        [WAIT, 9, True, [b"k"], 0],
        [WAIT, 0, True, [b"k"], -1],
        [WAIT, 0, True, [b"k"] * 2000, 0],
        [WAIT, 0, True, [b"k" * 20_000], 0],
        [WAIT],
        [WAIT_VALUES, b"p/"],
        [WAIT_VALUES, b"p/", [b"k"]],
        [WAIT_VALUES, b"", b"k\0"],
        [WAIT_VALUES, b"p/", b"k\0" * 2000],
        [WAIT_VALUES, b"p" * 10_000, b"k\0" * 1000],
    ],
)
def test_invalid_requests_are_refused_alone(run: Run, command: list[Any]) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send([5, 0, command], create(6, b"k"))
        answers = dict(client.answers())
        assert answers[5][0] == 1 and answers[5][2] is False
        assert answers[6] == [0, WATCH_CREATE, 1]

    in_loop(run, scenario)


def test_an_id_in_use_is_refused_and_the_watch_goes_on(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(create(7, b"k"))
        client.answers()
        client.send(create(7, b"x"), [7, 0, [WAIT, 0, True, [b"k"], 0]])
        assert [answer[1] for answer in pushed(client.answers(), 7)] == ["invalid_request"] * 2
        client.send(put(8, b"k"))
        assert len(pushed(client.answers(), 7)) == 1

    in_loop(run, scenario)


def test_waits_for_values_and_for_the_same_keys_each_get_their_kind_of_answer(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send([5, 0, [WAIT_VALUES, b"p/", b"b\0a"]], [6, 0, [WAIT, UNTIL_EXISTS, True, [b"p/b", b"p/a"], 0]])
        client.send([7, 1_000, [WAIT_VALUES, b"p/", b"a\0never"]], put(8, b"p/a", b"1"))
        assert pushed(client.answers(), 5) == []
        client.send(put(9, b"p/b", b"2"))
        answers = dict(client.answers())
        assert answers[5] == [0, answers[6][1], [b"2", b"1"]]
        assert [items[0] for items in answers[6][2]] == [b"p/b", b"p/a"]
        client.cluster.pass_time(1_100)
        assert [answer[1] for answer in pushed(client.answers(), 7)] == ["deadline_exceeded"]

    in_loop(run, scenario)


def test_wait_is_answered_once(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(
            [5, 0, [WAIT, UNTIL_EXISTS, True, [b"a", b"b"], 0]], [6, 1_000, [WAIT, UNTIL_EXISTS, False, [b"never"], 0]]
        )
        client.send(put(7, b"a"))
        assert pushed(client.answers(), 5) == []
        client.send(put(8, b"b"), put(9, b"b"))
        (answer,) = pushed(client.answers(), 5)
        assert [items[0] for items in answer[2]] == [b"a", b"b"]
        client.cluster.pass_time(1_100)
        assert [answer[1] for answer in pushed(client.answers(), 6)] == ["deadline_exceeded"]

    in_loop(run, scenario)


def test_progress_responses(run: Run) -> None:
    def scenario() -> None:
        client = watching_line(Limits(watch_progress_interval_ms=500))
        client.send(create(7, b"k", flags=WATCH_PROGRESS_NOTIFY), put(8, b"other"))
        client.answers()
        client.cluster.pass_time(1_600)
        assert pushed(client.answers(), 7) == [[0, WATCH_EVENTS, 2, False, []]] * 3

    in_loop(run, scenario)


def test_a_client_that_pauses_reading_gets_the_events_from_history(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(create(7, b"\0", b"\0"))
        client.answers()
        client.transport.unsent_bytes = 2 << 20
        for number in range(5):
            client.send(put(10 + number, b"k"))
            assert pushed(client.answers(), 7) == []
        client.transport.unsent_bytes = 0
        client.member.service.run_queue.schedule()  # as each tick does
        assert [kv[2] for _, kv, _ in pushed(client.answers(), 7)[0][4]] == [2, 3, 4, 5, 6]

    in_loop(run, scenario)


def test_watches_and_waits_end_with_their_connection(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(create(7, b"k"), [8, 0, [WAIT, UNTIL_EXISTS, True, [b"k"], 0]])
        client.answers()
        client.send(create(9, b"k"), [10, 0, [WAIT, UNTIL_EXISTS, True, [b"k"], 0]])  # still behind their barrier
        hub = client.member.storage.watches
        assert hub.is_active
        client.connection.connection_lost(None)
        client.cluster.settle()
        assert not hub.is_active

    in_loop(run, scenario)


def test_a_shutdown_ends_watches_and_waits(run: Run) -> None:
    def scenario() -> None:
        client = watching_line()
        client.send(create(7, b"k"), [8, 0, [WAIT, UNTIL_EXISTS, True, [b"k"], 0]])
        client.answers()
        client.member.service.begin_shutdown()
        assert [(tag, answer[1]) for tag, answer in client.answers()] == [(7, "shutting_down"), (8, "shutting_down")]

    in_loop(run, scenario)


@pytest.mark.parametrize("request_for_key", [create(7, b"k"), [7, 0, [WAIT, UNTIL_EXISTS, True, [b"k"], 0]]])
def test_unread_large_events_and_answers_to_waits_use_up_the_budget(run: Run, request_for_key: list[Any]) -> None:
    def scenario() -> None:
        client = watching_line()
        budget = client.connection._buffers.answer_budget = AnswerBudget(100_000)
        client.send(request_for_key)
        client.answers()
        client.transport.unsent_bytes = 200_000
        client.send(put(8, b"k", bytes(200_000)))
        client.answers()
        assert not budget.has_room()

    in_loop(run, scenario)
