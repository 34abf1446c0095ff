"""Which requests tell an agent that its program can get stale reads from a job's several proxies."""

import pytest

from raftkv.torch import proxy
from raftkv.torch.proxy_exposure import Exposure
from tests.unit.torch.proxy_encoding import text
from tests.unit.torch.proxy_ranks import NO, YES, Rank, with_ranks
from tests.unit.torch.proxy_writes import check, number, request, wait_for

ADDRESS = b"/default_pg/0//cpu//0/0"


def sets(key, *values):
    return b"".join(request(proxy.SET, key, value) for value in values)


def warnings_of(monkeypatch, *exchanges):
    said = []

    async def scenario(world, other):
        server = proxy.Proxy(other)
        server._exposure = Exposure(said.append, ", or share")
        rank = Rank(server)
        for sent, answer in exchanges:
            await rank.expect(sent, answer)
        await rank.leave()

    with_ranks(monkeypatch, 0, scenario)
    return said


@pytest.mark.parametrize(
    ("sent", "answer", "action"),
    [
        (sets(b"k", b"1", b"2"), b"", "changes the value of 'k'"),
        (sets(b"k", b"1") + request(proxy.MULTI_SET, 1, b"k", b"2"), b"", "changes the value of 'k'"),
        (request(proxy.APPEND, b"k", b"1"), b"", "appends to 'k'"),
        (check(b"k"), NO, "checks for 'k'"),
        (request(proxy.QUEUE_POP, b"q"), number(0), "empty queue 'q'"),
        (request(proxy.QUEUE_LEN, b"q"), number(0), "length of the queue 'q'"),
        (request(proxy.NUM_KEYS), number(0), "counts the keys"),
        (request(proxy.LIST_KEYS), number(0), "lists the keys"),
    ],
    ids=["set", "multi_set", "append", "check", "pop", "queue_len", "num_keys", "list_keys"],
)
def test_an_exposed_program_is_warned_once(monkeypatch, sent, answer, action):
    (warning,) = warnings_of(monkeypatch, (sent, answer), (sent, answer))
    assert action in warning and warning.endswith("read a key back before the barrier, or share")


def test_process_groups_and_keys_that_are_set_once_get_no_warning(monkeypatch):
    assert not warnings_of(
        monkeypatch,
        (sets(ADDRESS, b"first group", b"second group"), b""),
        (sets(b"/default_pg/0//cuda//0", b"first id", b"second id"), b""),
        (check(b"/exception_dump") + check(b"/default_pg/0//cuda//remote_error:0"), NO + NO),
        (request(proxy.ADD, b"n", 1) + request(proxy.ADD, b"n", 1), number(1) + number(2)),
        (sets(b"last_worker", b"1", b"1") + check(b"last_worker"), YES),
        (request(proxy.QUEUE_PUSH, b"q", b"x") + wait_for(b"q"), YES),
        (request(proxy.QUEUE_POP, b"q"), number(1) + text(b"x")),
    )


def test_each_round_has_its_own_keys():
    said = []
    exposure = Exposure(said.append)
    for value in (b"1", b"2"):
        exposure.begin_round()
        exposure.note_set(b"k", value)
    assert not said
