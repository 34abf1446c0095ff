"""The guards of a transaction also hold when it is an operation of another one."""

from copy import copy

import pytest

from raftkv import Get, Put, missing
from raftkv.errors import FencingTokenStale

OUTERS = {
    "then": lambda kv, other, step: kv.txn().then(step),
    "else": lambda kv, other, step: kv.txn().if_(missing(other.key)).else_(step),
    "deeper": lambda kv, other, step: kv.txn().then(Get("a"), kv.txn().then(step)),
    "under another lock": lambda kv, other, step: other.guard().txn().then(step),
    "beside another lock": lambda kv, other, step: kv.txn().then(other.guard().txn().then(Put("b", "1")), step),
}


@pytest.fixture
async def locks(kv):
    both = kv.lock("one"), kv.lock("other")
    for lock in both:
        await lock.acquire()
    return both


@pytest.mark.parametrize("outer", OUTERS.values(), ids=OUTERS)
async def test_a_former_holder_changes_nothing(kv, locks, outer):
    lock, other = locks
    txn = outer(kv, other, lock.guard().txn().then(Put("model", "mine")))
    await txn.commit()
    assert await kv.get("model") == b"mine"
    await kv.delete(lock.key)
    taken_over = await kv.put("model", "theirs")
    with pytest.raises(FencingTokenStale):
        await txn.commit()
    assert (await kv.range("model")).revision == taken_over.revision


async def test_the_outer_guard_stays(kv, locks):
    lock, other = locks
    txn = other.guard().txn().then(lock.guard().txn().then(Put("model", "mine")))
    await kv.delete(other.key)
    with pytest.raises(FencingTokenStale):
        await txn.commit()


async def test_a_guarded_read_inside_of_a_read(kv, locks):
    txn = kv.txn().then(locks[0].guard().txn().then(Get("model")))
    assert (await txn.commit()).responses[0].succeeded
    await kv.delete(locks[0].key)
    with pytest.raises(FencingTokenStale):
        await txn.commit()


async def test_a_guard_that_many_steps_share_counts_once(kv, locks):
    guarded = locks[0].guard().guarded(locks[1].key, locks[1].token)
    await guarded.txn().then(*(guarded.txn().then(Put(f"part/{n}", "1")) for n in range(100))).commit()
    assert await kv.count("part/") == 100


async def test_a_copy_has_the_guards_and_its_own_operations(kv, locks):
    first = locks[0].guard().txn().then(Put("a", "1"))
    second = copy(first).then(Put("b", "1"))
    await first.commit()
    assert await kv.get("b") is None
    await kv.delete(locks[0].key)
    with pytest.raises(FencingTokenStale):
        await kv.txn().then(second).commit()
