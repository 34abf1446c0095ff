"""The most expensive legal requests have bounded answers and short steps, and change the store as without bounds."""

from dataclasses import replace
from functools import partial
from random import Random

import msgpack
import pytest

from raftkv.common.limits import GIB, KIB, Limits
from raftkv.errors import Compacted, RequestTooLarge
from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store import answer_size
from raftkv.server.store.answer_size import ITEM_BYTES, TOO_LARGE
from raftkv.server.store.keyspace.keyspace import SESSIONS
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc import mvcc, operations, ranges
from raftkv.server.store.mvcc.records import key_value
from raftkv.server.store.watch.waits import Waits
from raftkv.wire.commands import (
    APPEND,
    COMPACT,
    GUARDED,
    IGNORE_LEASE,
    IGNORE_VALUE,
    OK,
    PREV_KV,
    PUT,
    READ_TXN,
    TAKE,
    command_bytes,
    encode_batch,
    error_of,
)
from raftkv.wire.protocol import WAIT
from raftkv.wire.validate import validate
from raftkv.wire.watching import UNTIL_DELETED, UNTIL_EXISTS
from tests.support.expensive_requests import GUARD, LARGE, Data, one_of_each

from .stores import SESSION, Driver, delete, get, put, ranged, txn

LIMITS = Limits(
    key_bytes_max=64,
    value_bytes_max=4 * KIB,
    request_bytes_max=8 * KIB,
    range_reply_bytes_max=8 * KIB,
    txn_operations_max=24,
    session_answer_bytes_max=6 * KIB,
    wait_keys_max=32,
)
DATA = Data(LIMITS, large_keys=24, tiny_keys=150, operations_max=100, batch_writes=24)
BOUNDS = {
    "ANSWER_BYTES_MAX": 40 * KIB,
    "ENTRY_ANSWERS_BYTES_MAX": 64 * KIB,
    "WAIT_ANSWER_BYTES_MAX": 64 * KIB,
    "GRANTED_BYTES": 512,
}
WORK_PER_STEP = 128
RANGE_BYTES_MAX = 4 * LIMITS.range_reply_bytes_max  # as memory sees a range of tiny keys


@pytest.fixture(autouse=True)
def small_bounds(monkeypatch):
    for name, value in BOUNDS.items():
        monkeypatch.setattr(answer_size, name, value)


def filled(limits=LIMITS):
    driver = Driver(MemoryKeyspace(), limits)
    driver.apply(*DATA.puts())
    return driver


def memory_of(answer):
    """The size of the key-values in an answer, or in a list of answers."""
    if not isinstance(answer, list):
        return 0
    if answer and type(answer[0]) is bytes:
        return len(answer[0]) + len(answer[5]) + ITEM_BYTES
    return sum(map(memory_of, answer))


def entry_of(driver, commands, session=None, first_sequence=1):
    numbered = [[command[0], sequence, *command[2:]] for sequence, command in enumerate(commands, first_sequence)]
    data = encode_batch(0, [[session, True, 0, None, 0, numbered if session else commands]])
    return Entry(driver.store.applied_index + 1, 1, ENTRY_COMMANDS, data)


def stored(driver):
    driver.commit()
    store = driver.store
    return store.digest, store.revision, store.keyspace.window(SESSIONS, b"\0", None, 100, GIB).items


def requests_of(seed, *kinds):
    guard_revision = filled().store.read(get(GUARD))[2][1]
    requests = one_of_each(Random(seed), DATA, guard_revision)
    return [request for request in requests if (request.commands[0][0] in (READ_TXN, WAIT)) == bool(kinds)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_expensive_writes_change_the_store_as_without_bounds(seed, monkeypatch):
    # A session can keep less than the limit of an answer, or more.
    limits = replace(LIMITS, session_answer_bytes_max=(6 * KIB, 6 * KIB, 70 * KIB)[seed])
    session, dropped = (None, SESSION, SESSION)[seed], 0
    for request in requests_of(seed):
        for command in request.commands:
            validate(command, limits)
        leader, follower, unbounded = filled(limits), filled(limits), filled(limits)
        entry = entry_of(leader, request.commands, session)
        (answers,) = leader.store.apply(entry)
        (unawaited,) = follower.store.apply(entry, is_awaited=False)
        with monkeypatch.context() as patched:
            patched.setattr(answer_size, "ANSWER_BYTES_MAX", GIB)
            (whole,) = unbounded.store.apply(entry)

        assert stored(leader) == stored(follower) == stored(unbounded), request.kind
        assert all(answer[0] == OK for answer in whole), request.kind
        assert all(answer in (right, TOO_LARGE) for answer, right in zip(answers, whole, strict=True)), request.kind
        kept = memory_of(list(leader.store.sessions.get(session).answers.values())) if session else 0
        granted = BOUNDS["GRANTED_BYTES"] * len(answers)
        assert memory_of(answers) <= BOUNDS["ENTRY_ANSWERS_BYTES_MAX"] + granted + kept, request.kind
        assert memory_of(unawaited) <= granted + kept, request.kind
        if memory_of(whole) <= BOUNDS["ANSWER_BYTES_MAX"]:
            assert answers == whole, request.kind
        dropped += TOO_LARGE in answers
    assert dropped >= 8


@pytest.mark.plain_build
@pytest.mark.parametrize("is_awaited", [True, False])
def test_an_answer_that_is_dropped_is_not_built(is_awaited, monkeypatch):
    built = []
    for module in (ranges, operations):
        monkeypatch.setattr(module, "key_value", lambda record: built.append(key_value(record)) or built[-1])
    for request in requests_of(3):
        # A previous value of a single key is built and freed again.
        if len(request.commands) == 1 and "previous values" not in request.kind:
            driver = filled()
            built.clear()
            driver.store.apply(entry_of(driver, request.commands), is_awaited)
            bytes_max = BOUNDS["ANSWER_BYTES_MAX" if is_awaited else "GRANTED_BYTES"]
            assert memory_of(built) <= bytes_max + RANGE_BYTES_MAX, request.kind


def test_expensive_reads_are_answered_or_refused():
    store, refused = filled().store, []
    for request in requests_of(4, READ_TXN):
        if request.commands[0][0] == READ_TXN:
            try:
                assert memory_of(store.read(request.commands[0])) <= BOUNDS["ANSWER_BYTES_MAX"]
            except RequestTooLarge as error:
                refused.append((request.kind, error.message))
    message = "the answer would be larger than 40KiB: split the transaction, or set a limit on its ranges"
    assert refused == [(kind, message) for kind in ("a read of ranges", "a read of single keys", "many reads")]


@pytest.mark.slow
@pytest.mark.plain_build
def test_each_step_of_an_expensive_request_does_little_work(monkeypatch):
    """Work is the number of keys that are scanned, compared, read and written, and of the KiB in them."""
    monkeypatch.setattr(mvcc, "WORK_PER_STEP", WORK_PER_STEP)
    monkeypatch.setattr(answer_size, "ANSWER_BYTES_MAX", GIB)
    done = [0]

    def counting(original, records_of):
        def counted(*arguments):
            result = original(*arguments)
            done[0] += sum(1 + len(record or b"") // KIB for record in records_of(result))
            return result

        return counted

    monkeypatch.setattr(mvcc.Mvcc, "get", counting(mvcc.Mvcc.get, lambda record: [record]))
    monkeypatch.setattr(mvcc.Mvcc, "scan", counting(mvcc.Mvcc.scan, lambda found: found[0]))
    longest_operation = 2 * (DATA.tiny_keys + 5 * DATA.large_keys)
    for request in requests_of(5) + requests_of(5, READ_TXN)[:-1]:
        driver = filled()
        if request.commands[0][0] == READ_TXN:
            step = driver.store.range_cursor(request.commands[0]).step
        else:
            step = partial(driver.store.apply_step, entry_of(driver, request.commands))
        is_finished = False
        while not is_finished:
            done[0] = 0
            is_finished = step()
            assert done[0] <= 2 * WORK_PER_STEP + longest_operation, request.kind


@pytest.mark.plain_build
@pytest.mark.parametrize("flag", [IGNORE_VALUE, IGNORE_LEASE])
def test_the_keys_of_puts_that_need_an_existing_key_are_read_in_steps(monkeypatch, flag):
    monkeypatch.setattr(mvcc, "WORK_PER_STEP", 2 * LIMITS.value_bytes_max // KIB)
    driver, read, get_record = filled(), [[]], mvcc.Mvcc.get
    monkeypatch.setattr(mvcc.Mvcc, "get", lambda self, key: read[-1].append(key) or get_record(self, key))
    entry = entry_of(driver, [txn([], [[PUT, 0, key, b"", 0, flag] for key in DATA.large], [])])
    while driver.store.apply_step(entry) is None:
        read.append([])
    assert sum(map(len, read)) >= DATA.large_keys
    assert max(map(len, read)) <= 2


def test_a_read_whose_revision_is_compacted_between_two_steps_fails(monkeypatch):
    monkeypatch.setattr(mvcc, "WORK_PER_STEP", 1)
    driver = filled()
    cursor = driver.store.range_cursor([READ_TXN, 0, [[0, 0, GUARD, 1, b""]] * 2, [], []])
    assert not cursor.step()
    driver.apply(put(GUARD), [COMPACT, 0, driver.store.revision + 1])
    with pytest.raises(Compacted):
        cursor.step()


@pytest.mark.parametrize("keys", [1, 2, 40])
def test_a_session_keeps_exactly_the_answers_that_fit_it(keys):
    """The follower stops building an answer by an estimate of its packed size, which must never be too high."""
    outcomes = set()
    for value_bytes in range(1000 // keys - 40, 1000 // keys + 3):
        driver = Driver(MemoryKeyspace(), replace(LIMITS, session_answer_bytes_max=1000))
        driver.apply(*(put(b"%c" % number, b"v" * value_bytes) for number in range(1, keys + 1)))
        whole = [OK, driver.store.revision + 1, keys, driver.store.read(ranged())[2]]
        driver.store.apply(entry_of(driver, [delete(b"\0", b"\0", flags=PREV_KV)], SESSION), is_awaited=False)
        fits = len(msgpack.packb(whole)) <= 1000
        assert driver.store.sessions.get(SESSION).answers == {1: whole if fits else None}
        outcomes.add(fits)
    assert outcomes == {True, False}


def test_a_write_with_too_large_an_answer_is_applied_once_and_does_not_harm_its_neighbours():
    driver = filled()
    reads = [ranged(key, b"") for key in DATA.large]
    large, ordinary = txn([], [put(b"once"), *reads[:20]], [], seq=1), txn([], [put(b"other"), *reads[:8]], [], seq=2)
    first, second = driver.apply(large, ordinary, session=SESSION)
    assert second[0] == OK and len(second[3]) == 9
    for answer in (first, *driver.apply(large, session=SESSION)):
        error = error_of(answer)
        assert (error.code, error.may_have_happened, error.retryable) == ("answer_dropped", True, False)
    assert error_of(first).message.startswith("the write was applied")
    assert driver.store.read(get(b"once"))[2][3] == 1


def test_every_take_of_a_full_entry_returns_its_key():
    groups = [[b"%016d" % number, True, 0, None, 0, [[TAKE, 1, [], LARGE, 1, b""]]] for number in range(24)]
    driver = filled()
    for _ in ("first attempt", "retry"):
        assert [answer[2][0][0] for (answer,) in driver.apply_groups(groups)] == DATA.large


def test_many_attempts_of_one_write_do_not_multiply_its_answer():
    answers = filled().apply(*[[TAKE, 1, [], LARGE, 1, b""]] * 200, session=SESSION)
    assert answers[0] == answers[-1] != TOO_LARGE
    assert memory_of(answers) <= BOUNDS["ENTRY_ANSWERS_BYTES_MAX"] + 2 * LIMITS.value_bytes_max


def test_an_entry_has_few_writes_that_store_a_value_again():
    again = put(b"key", b"", flags=IGNORE_VALUE)
    writes = ([APPEND, 0, b"key", b"a"], again, txn([], [], [txn([], [again], [])]), [TAKE, 0, [], b"a", 1, b"b"])
    for write in (*writes, [GUARDED, 0, [[b"guard", 1]], writes[0]]):
        assert Limits().entry_bytes_max // command_bytes(write) <= 32
    assert command_bytes(txn([], [again] * 10_000, [])) < Limits().connection_in_flight_bytes_max


def waits_on(driver):
    waits = Waits()
    waits.attach(driver.store._mvcc, driver.store.access)
    return waits


def apply_and_feed(driver, waits, *commands):
    before = len(driver.store._mvcc.active.log)
    driver.apply(*commands)
    waits.feed(driver.store._mvcc.active.log[before:])


def test_a_wait_for_too_many_large_keys_is_refused():
    answers = []
    waits_on(filled()).add(requests_of(0, WAIT)[-1].commands[0], answers.append, 1)
    error = error_of(answers[0])
    assert (error.code, error.may_have_happened) == ("request_too_large", False)
    assert "wait for fewer keys" in error.message


def test_a_wait_holds_no_large_values_and_gets_those_of_its_revision():
    driver, answers = filled(), []
    waits, keys = waits_on(driver), DATA.large
    until_deleted = waits.add([WAIT, UNTIL_DELETED, True, keys, 0], answers.append, 1)
    assert sum(map(len, until_deleted.condition.records.values())) < LIMITS.value_bytes_max
    waits.add([WAIT, UNTIL_EXISTS, True, [keys[0], b"last"], 0], answers.append, 1)
    apply_and_feed(driver, waits, put(b"last", b"l" * 2000), put(b"last"), delete(LARGE, b"large0"))
    assert [items[5] for items in answers[0][2]] == [b"v" * LIMITS.value_bytes_max, b"l" * 2000]
    assert answers[1][2] == [None] * len(keys)
