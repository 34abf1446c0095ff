"""A long response that is encoded in steps equals the one that is encoded at once."""

import json
from random import Random

import pytest

from raftkv.server.protocols.etcd.translate import responses
from raftkv.server.protocols.etcd.translate.json_out import JsonEncoding, write_message
from raftkv.server.protocols.etcd.translate.long_answers import PROTOBUF, STEP_BYTES, long_answer
from raftkv.server.protocols.etcd.translate.long_ranges import KEYS_PER_TURN
from raftkv.wire.commands import DELETE_RANGE, OK, PUT, RANGE, READ_TXN, TXN

IDS = responses.HeaderIds(1, 2, 3)
TINY = [[b"%d" % number, 2, 3, 1, number % 2, b""] for number in range(1200)]
LARGE = [[b"large", 2, 3, 4, -5, b"v" * 300_000]] * 5


def operations(chance, depth):
    found = [[], TINY[:1], TINY[:30], LARGE[:1]]
    made = [[PUT, 7, None], [PUT, 7, LARGE[0]], [TXN, 7, False, []]]
    made += [[RANGE, 7, key_values, len(key_values) > 1, len(key_values)] for key_values in found]
    made += [[DELETE_RANGE, 7, len(key_values), key_values] for key_values in found]
    made += [[TXN, 7, True, operations(chance, depth - 1)]] if depth else [[RANGE, 6, TINY, True, 5000]]
    chance.shuffle(made)
    return made


def encoded(kind, answer, encoding):
    long, steps = long_answer(kind, answer, IDS, encoding), 1
    assert long.unread_bytes
    while (parts := long.step()) is None:
        steps += 1
    assert not long.unread_bytes
    assert max(map(len, parts)) < 2 * STEP_BYTES
    return b"".join(parts), steps


@pytest.mark.parametrize(
    ("kind", "answer"),
    [
        (TXN, [OK, 7, True, operations(Random(1), 2)]),
        (READ_TXN, [OK, 7, False, [[RANGE, 7, TINY, False, len(TINY)]]]),
        (DELETE_RANGE, [OK, 7, 1205, TINY + LARGE]),
    ],
)
def test_the_parts_are_the_response(kind, answer):
    whole = (responses.delete_range_response if kind == DELETE_RANGE else responses.txn_response)(None, answer, IDS)
    data, steps = encoded(kind, answer, PROTOBUF)
    assert type(whole).FromString(data) == whole
    assert steps > len(TINY) // KEYS_PER_TURN
    assert json.loads(encoded(kind, answer, JsonEncoding())[0]) == json.loads(write_message(whole))


def test_a_short_response_needs_no_steps():
    assert (
        long_answer(TXN, [OK, 7, True, [[PUT, 7, LARGE[0]], [RANGE, 7, TINY[:100], False, 9]]], IDS, PROTOBUF) is None
    )
