"""Builds the most expensive requests that the limits allow, as commands of the wire, from a seed.

`Data` describes the keys that the requests work on, and `Data.puts` writes them. `expensive_requests` yields requests
of every kind without end. Some of them delete or move keys, so write the data again after each one that has `destroys`.
Writes have the sequence 0; give them one to send them in a session.
"""

from dataclasses import dataclass
from itertools import cycle, islice
from random import Random

from raftkv.common.limits import Limits
from raftkv.wire.commands import (
    APPEND,
    COMPARE_VERSION,
    DELETE_RANGE,
    GREATER,
    GUARDED,
    IGNORE_VALUE,
    KEYS_ONLY,
    PREV_KV,
    PUT,
    RANGE,
    READ_TXN,
    RESERVED,
    SORT_ASCEND,
    SORT_CREATE,
    SORT_DESCEND,
    SORT_KEY,
    SORT_MOD,
    SORT_NONE,
    SORT_VALUE,
    TAKE,
    TAKE_KEYS_MAX,
    TXN,
    prefix_range_end,
)
from raftkv.wire.protocol import WAIT
from raftkv.wire.watching import UNTIL_EXISTS

LARGE, TINY, MOVED = b"large/", b"tiny/", b"moved/"
GUARD, MARK, GROWING = b"guard", b"mark", b"growing"
SORTS = ((SORT_NONE, SORT_KEY), (SORT_DESCEND, SORT_KEY), (SORT_ASCEND, SORT_VALUE), (SORT_DESCEND, SORT_MOD))


@dataclass(frozen=True)
class Data:
    """Some keys with the largest value, many without a value, and the key GUARD, which no request changes."""

    limits: Limits
    large_keys: int = 40
    tiny_keys: int = 5_000
    operations_max: int = 4_000
    """The most operations of a nested transaction. The default fits into a request of the default size."""
    batch_writes: int = 200
    """The writes that are sent at once."""

    @property
    def large(self):
        return [b"%s%05d" % (LARGE, number) for number in range(self.large_keys)]

    @property
    def tiny(self):
        return [b"%s%06d" % (TINY, number) for number in range(self.tiny_keys)]

    def puts(self):
        """The writes that create the data, or restore it."""
        value = b"v" * self.limits.value_bytes_max
        yield [DELETE_RANGE, 0, MOVED, prefix_range_end(MOVED), 0]
        yield [PUT, 0, GUARD, b"", 0, 0]
        yield [PUT, 0, GROWING, value[: -self.batch_writes], 0, 0]
        yield from ([PUT, 0, key, value, 0, 0] for key in self.large)
        tiny, width = self.tiny, self.limits.txn_operations_max
        for start in range(0, len(tiny), width):
            yield [TXN, 0, [], [[PUT, 0, key, b"", 0, 0] for key in tiny[start : start + width]], []]


@dataclass(frozen=True)
class Request:
    """Commands that one client sends at once. They are all writes, all READ_TXN, or one WAIT."""

    kind: str
    commands: list
    destroys: bool = False


def expensive_requests(seed, data, guard_revision):
    """Requests of all kinds in a random order, round after round. `guard_revision` has created the key GUARD."""
    chance = Random(seed)
    while True:
        requests = one_of_each(chance, data, guard_revision)
        chance.shuffle(requests)
        yield from requests


def one_of_each(chance, data, guard_revision):
    """One request of each kind."""
    width, many, batch = data.limits.txn_operations_max, data.operations_max, range(data.batch_writes)
    mark, guards = [PUT, 0, MARK, b"", 0, 0], [[GUARD, guard_revision]]

    def ranges(count, prefix=None):
        return [_range(chance, prefix or chance.choice((LARGE, TINY))) for _ in range(count)]

    def gets(count):
        return [[RANGE, 0, key, b"", 0, 0, 0, 0, 0, 0, 0, 0] for key in islice(cycle(data.large), count)]

    def nested(operations):
        return _nested(operations, width)

    def wrapped(txn):
        return chance.choice((txn, [GUARDED, 0, guards, txn], [RESERVED, 0, txn]))

    def delete(prefix):
        return [DELETE_RANGE, 0, prefix, prefix_range_end(prefix), PREV_KV]

    def compares(count):
        return [[GREATER, COMPARE_VERSION, TINY, 0, prefix_range_end(TINY)]] * count

    def take():
        return [TAKE, 0, guards, LARGE, chance.choice((1, TAKE_KEYS_MAX)), chance.choice((b"", MOVED))]

    puts = [[PUT, 0, key, b"", 0, PREV_KV] for key in data.large]
    rewrites = [[PUT, 0, key, b"", 0, PREV_KV | IGNORE_VALUE] for key in data.large]
    deletes = [[DELETE_RANGE, 0, key, b"", PREV_KV] for key in data.large]
    waited = list(islice(cycle(data.large), data.limits.wait_keys_max))
    return [
        Request("ranges beside a put", [wrapped([TXN, 0, [], [mark, *ranges(width - 1)], []])]),
        Request("nested ranges beside a put", [wrapped(nested([*ranges(many - 1), mark]))]),
        Request("nested gets beside a put", [wrapped(nested([mark, *gets(many - 1)]))]),
        Request("ranges of tiny keys beside a put", [wrapped(nested([mark, *ranges(many - 1, TINY)]))]),
        Request("range compares", [wrapped([TXN, 0, compares(width), [mark], []])]),
        Request("previous values of puts", [wrapped(nested(puts[:many]))], destroys=True),
        Request("previous values of puts that keep them", [wrapped(nested(rewrites[:many]))]),
        Request("previous values of deletes", [wrapped(nested(deletes[:many]))], destroys=True),
        Request("deletes of ranges", [wrapped([TXN, 0, [], [delete(TINY), delete(LARGE)], []])], destroys=True),
        Request("a delete of large keys", [delete(LARGE)], destroys=True),
        Request("a guarded delete of tiny keys", [[GUARDED, 0, guards, delete(TINY)]], destroys=True),
        Request("many transactions", [wrapped([TXN, 0, [], [mark, *ranges(2)], []]) for _ in batch]),
        Request("many puts and deletes", [chance.choice(pair) for pair in zip(puts, deletes, strict=True)], True),
        Request("many takes", [take() for _ in batch], destroys=True),
        Request("many appends", [[APPEND, 0, GROWING, b"a"] for _ in batch], destroys=True),
        Request("a read of ranges", [[READ_TXN, *nested(ranges(many))[1:]]]),
        Request("a read of single keys", [[READ_TXN, *nested(gets(many))[1:]]]),
        Request("a read with range compares", [[READ_TXN, 0, compares(width), ranges(1), []]]),
        Request("many reads", [[READ_TXN, 0, [], gets(min(width, data.large_keys * 3 // 4)), []]] * 16),
        Request("a wait for large keys", [[WAIT, UNTIL_EXISTS, True, waited, 0]]),
    ]


def _range(chance, prefix):
    """A read of all keys with the prefix, in any order."""
    order, target = chance.choice(SORTS)
    flags, limit = KEYS_ONLY if chance.random() < 0.1 else 0, 0
    if chance.random() < 0.1:  # The index of locks answers this one.
        order, target, limit = SORT_ASCEND, SORT_CREATE, 1_000
    return [RANGE, flags, prefix, prefix_range_end(prefix), limit, 0, order, target, 0, 0, 0, 0]


def _nested(operations, operations_max):
    """A transaction with these operations, nested as deep as their number demands.

    The widths along each path of a transaction may add up to `operations_max`.
    """
    depth = next(depth for depth in range(1, operations_max) if (operations_max // depth) ** depth >= len(operations))
    width = operations_max // depth
    for _ in range(depth):
        operations = [[TXN, 0, [], operations[start : start + width], []] for start in range(0, len(operations), width)]
    (outermost,) = operations
    return outermost
