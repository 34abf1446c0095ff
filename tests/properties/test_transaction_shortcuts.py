"""Validation, compares and the commit have shortcuts for usual transactions. The results are the same without them."""

import random
from pathlib import Path
from typing import Any

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import RaftKVError
from raftkv.server.store.keyspace.keyspace import TABLE_NAMES
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc.mvcc import Mvcc
from raftkv.server.store.mvcc.overlay import Overlay
from raftkv.wire import validate
from raftkv.wire.commands import COMPARE_VALUE, OK, READ_TXN
from tests.support.junk import changed
from tests.unit.server.store.stores import Driver, delete, keyspace_of, put, ranged, txn

SMALL = Limits(key_bytes_max=4, value_bytes_max=6, request_bytes_max=30, txn_operations_max=8)
SHORT_KEYS = [b"a", b"a/", b"a/1", b"a/2", b"a/22", b"a0", b"b", b"b/1", b"c"]
LONG_KEYS = [b"k" * 479, b"k" * 480, b"k" * 481, b"k" * 480 + b"z"]


def random_compare(keys: list[bytes]) -> list[Any]:
    target = random.randrange(5)
    operand = b"v" if target == COMPARE_VALUE else random.choice((0, 0, 1, 30))
    return [random.randrange(4), target, random.choice(keys), operand, random.choice((b"", b"", b"\0", *keys))]


def random_operation(keys: list[bytes], depth: int) -> list[Any]:
    key, end = random.choice(keys), random.choice(keys) if random.random() < 0.2 else b""
    if depth and random.random() < 0.25:
        return random_txn(keys, depth - 1)
    return random.choice((put(key, b"v" * random.randrange(8)), delete(key, end), ranged(key, end)))


def random_txn(keys: list[bytes], depth: int = 2) -> list[Any]:
    success, failure = ([random_operation(keys, depth) for _ in range(random.randrange(3))] for _ in range(2))
    return txn([random_compare(keys) for _ in range(random.randrange(3))], success, failure)


def verdict(command: Any) -> tuple[str, str]:
    try:
        validate.validate(command, SMALL)
    except RaftKVError as error:
        return error.code, error.message
    return "ok", ""


def test_validation_accepts_and_refuses_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [*SHORT_KEYS, *SHORT_KEYS, b"12345", b"123456"]
    commands = [random_txn(keys) for _ in range(1_000)]
    commands += [changed(command) for command in commands * 4]
    verdicts = list(map(verdict, commands))
    assert {"ok", "duplicate_key", "key_too_large", "value_too_large", "request_too_large"} <= dict(verdicts).keys()
    monkeypatch.setattr(validate._TxnCheck, "_usual_compare_bytes", lambda self, compare: 0)
    monkeypatch.setattr(validate._TxnCheck, "_usual_operation_bytes", lambda self, operation: 0)
    monkeypatch.setattr(validate._TxnCheck, "may_write_a_key_twice", lambda self: True)
    for command, expected in zip(commands, verdicts, strict=True):
        assert verdict(command) == expected, command


def history(driver: Driver, transactions: list[list[Any]]) -> list[Any]:
    """All answers, digests and committed tables. Some transactions find a frozen overlay."""
    store, seen, job = driver.store, list[Any](), None
    for number, command in enumerate(transactions):
        seen += [store.read([READ_TXN, 0, command[2], [], []]), *driver.apply(command), store.digest]
        if number % 10 == 4:
            job = store.start_commit()
        elif number % 10 == 7 and job is not None:
            job.run()
            store.finish_commit(job)
            seen += [store.keyspace.window(table, b"\0", None, 10**6, 10**9).items for table in range(len(TABLE_NAMES))]
    store.close()
    return seen


def test_apply_gives_the_same_answers_digests_and_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    transactions = [random_txn(SHORT_KEYS + LONG_KEYS) for _ in range(400)]
    seen = history(Driver(keyspace_of("lmdb", tmp_path)), transactions)
    assert {answer[2] for answer in seen if type(answer) is list and answer[:1] == [OK]} == {False, True}
    monkeypatch.setattr(Mvcc, "is_unused", lambda self, start, end: False)
    monkeypatch.setattr(Overlay, "began_without", lambda self, key: False)
    assert history(Driver(MemoryKeyspace()), transactions) == seen
