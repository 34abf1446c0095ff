"""A member puts the long ranges of the others in order before a client asks, but gives up none of its own for them."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.errors import Overloaded
from raftkv.server import long_ranges
from raftkv.server.api.status import KeptRange, MemberStatusView
from raftkv.server.long_ranges import LongRanges
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.mvcc import creation_order
from raftkv.wire import builders
from raftkv.wire.commands import COUNT_ONLY, SORT_ASCEND, SORT_CREATE
from tests.unit.server.store.stores import Driver

KEYS = 600


class Member:
    """The LocalApi of a member with KEYS keys below each of a/, b/ and c/."""

    def __init__(self):
        driver = Driver(MemoryKeyspace())
        driver.apply(*(builders.put(b"%c/%d" % (name, number), b"") for name in b"abc" for number in range(KEYS)))
        self.store, self.is_ready, self.error, self.reads = driver.store, True, None, 0
        self._storage = SimpleNamespace(store=self.store)
        self.view = SimpleNamespace(
            readiness=lambda: (self.is_ready, ""), ordered_ranges=lambda: MemberStatusView.ordered_ranges(self)
        )
        self.of_others = []
        self._long_ranges = LongRanges(self, self._ask_others)

    async def _ask_others(self):
        return self.of_others

    async def execute(self, command, caller):
        self.reads += 1
        if self.error is not None:
            raise self.error
        return self.store.read(command)

    async def tick(self):
        self._long_ranges.tick()
        await asyncio.sleep(0)
        return [kept.start for kept in self.view.ordered_ranges() if kept.is_complete]


def oldest(start, end):
    return builders.range_(start, end, limit=1, sort_order=SORT_ASCEND, sort_target=SORT_CREATE)


def long(name):
    return KeptRange(name + b"/", name + b"0", KEYS, is_complete=True)


@pytest.fixture
def member(monkeypatch):
    monkeypatch.setattr(long_ranges, "INTERVAL_S", 0.0)
    return Member()


@pytest.mark.parametrize("wanted", [long(b"a"), KeptRange(b"c/", None, KEYS, is_complete=True)])
async def test_the_first_list_and_count_of_a_client_read_few_keys(member, wanted):
    member.of_others = [wanted, wanted]
    assert await member.tick() == await member.tick() == [wanted.start]
    assert member.reads == 2
    before, first = member.store.keys_scanned, oldest(wanted.start, wanted.end or b"\0")
    assert member.store.read(first)[2][0][0] == wanted.start + b"0"
    assert member.store.keys_scanned - before < KEYS
    assert member.store.read([first[0], COUNT_ONLY, *first[2:]])[4] == KEYS


async def test_a_member_waits_until_it_is_ready_and_tries_again_after_an_error(member):
    member.of_others, member.is_ready = [long(b"a")], False
    assert await member.tick() == []
    member.is_ready, member.error = True, Overloaded()
    assert await member.tick() == []
    member.error = None
    assert await member.tick() == [b"a/"]


async def test_a_range_that_a_client_has_given_up_is_completed(member):
    assert not member.store.range_cursor(oldest(b"a/", b"a0")).step()
    assert await member.tick() == []
    member.of_others = [long(b"a")]
    assert await member.tick() == [b"a/"]


async def test_no_range_is_displaced(member, monkeypatch):
    monkeypatch.setattr(creation_order, "KEYS_MAX", KEYS + 1)
    member.store.read(oldest(b"b/", b"b0"))
    overlapping = [KeptRange(start, end, KEYS, True) for start, end in ((b"a", None), (b"b/1", b"b/2"), (b"a", b"b/1"))]
    member.of_others = [*overlapping, long(b"a"), long(b"c")]
    assert await member.tick() == await member.tick() == [b"b/", b"a/"]
    assert member.reads == 2
