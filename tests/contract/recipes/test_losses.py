"""`lost` is set when the key is gone for any reason, and only then. What ends a hold ends nothing else."""

import asyncio
import gc
import logging

import pytest

import raftkv
from raftkv.errors import FencingTokenStale, InvalidRequest, LeaseNotFound, LockLost, NotAcquired, Unreachable
from tests.contract.messages import mentions
from tests.contract.support import until


async def acquired(held):
    await held.acquire(5)
    return held


async def leading(election):
    await election.campaign(timeout=5)
    return election


TAKE = {
    "lock": lambda kv: acquired(kv.lock("x")),
    "semaphore": lambda kv: acquired(kv.semaphore("x", 1)),
    "election": lambda kv: leading(kv.election("x")),
}


async def revoke(kv, held):
    await kv.lease_revoke((await kv.get_kv(held.key)).lease)


TAKE_AWAY = {
    "deleted": lambda kv, held: kv.delete(held.key),
    "overwritten": lambda kv, held: kv.put(held.key, "by hand"),
    "revoked": revoke,
    "broken": lambda kv, held: held.break_hold(held.token),
}


@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.parametrize("how", TAKE_AWAY)
@pytest.mark.parametrize("recipe", TAKE)
async def test_the_holder_is_told_and_only_the_next_one_writes(memory_cluster, kv, recipe, how, is_waiting):
    old = await TAKE[recipe](memory_cluster.connect())
    lost, guard = old.lost, old.guard()

    async def take_and_write():
        new = await TAKE[recipe](memory_cluster.connect())
        await new.guard().put("data", "new")
        return new

    if is_waiting:
        taking, end = asyncio.create_task(take_and_write()), memory_cluster.now_s + 0.1
        await until(lambda: memory_cluster.now_s > end)
    assert not lost.is_set()
    await TAKE_AWAY[how](kv, old)
    await (taking if is_waiting else take_and_write())
    with pytest.raises(FencingTokenStale):
        await guard.put("data", "old")
    await until(lost.is_set)
    assert old.valid_for == 0
    with pytest.raises(LockLost):
        await (old.resign() if recipe == "election" else old.release())


async def test_an_overwritten_key_does_not_outlast_its_release(kv):
    lock = await acquired(kv.lock("x"))
    await kv.put(lock.key, "by hand")
    with pytest.raises(LockLost):
        await lock.release()
    assert await kv.get_prefix("x/") == []


async def test_data_whose_name_looks_like_an_entry_is_left_alone(kv):
    await kv.put("x/2024-0a1b2c3d-w", "data")
    for value in ("1", "2"):
        await kv.put("x/cafe", value)
    async with kv.lock("x", timeout=0):
        assert await kv.count("x/") == 3


async def test_a_resize_wakes_a_waiter_and_keeps_data_named_bell(memory_cluster, kv):
    await kv.put("x/bell", "data")
    holder = await TAKE["semaphore"](kv)
    waiting, end = asyncio.create_task(kv.semaphore("x", 1).acquire()), memory_cluster.now_s + 0.1
    await until(lambda: memory_cluster.now_s > end)
    await holder.resize(2)
    await until(waiting.done)
    assert waiting.result() > holder.token
    assert await kv.get("x/bell") == b"data"


async def test_a_share_whose_value_is_overwritten_is_named(kv):
    entry = await kv.get_kv((await TAKE["semaphore"](kv)).key)
    await kv.put(entry.key, "by hand", lease=entry.lease)
    with pytest.raises(InvalidRequest, match=entry.key.decode()):
        await TAKE["semaphore"](kv)


async def compact_all(kv):
    await kv.compact((await kv.put("elsewhere", "")).revision)


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("recipe", TAKE)
async def test_a_name_does_not_make_rewritten_data_an_entry(kv, recipe, is_compacted):
    names = [
        "20270101-20270107",
        "4711-9fceb02d",
        "0-00000999",
        "20270101-20270107-w",
        "2-20270107-e",
        "f" * 16 + "-0a1b2c3d-w",
    ]
    keys = [f"x/{table}{name}" for table in ("", "h/") for name in names] + ["x/0123456789abcdef-0a1b2c3d"]
    await kv.put("x/2027-01-01", "ready", lease=(await kv.lease_grant(600, lease_id=2)).id)
    for key in keys * 2:
        await kv.put(key, "ready")
    if is_compacted:
        await compact_all(kv)
    data = await kv.get_prefix("x/")
    await TAKE[recipe](kv)
    assert [await kv.get_kv(each.key) for each in data] == data


@pytest.mark.parametrize(
    "steps",
    ["put put revoke", "put_with_ttl", "compact put revoke", "put compact", "compact put put", "put compact revoke"],
)
@pytest.mark.parametrize("recipe", TAKE)
async def test_an_overwritten_holder_never_writes_beside_a_successor(memory_cluster, kv, recipe, steps):
    old = await TAKE[recipe](memory_cluster.connect())
    guard, entry = old.guard(), await kv.get_kv(old.key)
    actions = {
        "put": lambda: kv.put(entry.key, "by hand"),
        "put_with_ttl": lambda: kv.put(entry.key, "by hand", ttl=600),
        "compact": lambda: compact_all(kv),
        "revoke": lambda: kv.lease_revoke(entry.lease),
    }
    for step in steps.split():
        await actions[step]()
    if steps == "put compact revoke":  # no proof is left
        with pytest.raises(InvalidRequest, match=entry.key.decode()):
            await TAKE[recipe](kv)
        assert await kv.get(entry.key) == b"by hand"
        await kv.delete(entry.key)
    await TAKE[recipe](kv)
    with pytest.raises(FencingTokenStale):
        await guard.put("data", "old")


async def test_a_new_value_of_the_holder_is_no_loss(memory_cluster, kv):
    leader, group = await leading(kv.election("x")), kv.group("g")
    name = await group.join()
    events = [leader.lost, group.lost]
    await leader.proclaim("other")
    await group.update("other")
    end = memory_cluster.now_s + 0.1
    await until(lambda: memory_cluster.now_s > end)
    assert not any(event.is_set() for event in events)
    await kv.delete(b"g/" + name)
    await until(group.lost.is_set)
    with pytest.raises(LeaseNotFound):
        await group.update("back")
    assert await group.members() == []


def test_a_blocking_holder_learns_it_from_each_of_its_views(raftkv_cluster):
    with raftkv.Client() as kv:
        locks = [kv.lock(name) for name in "abc"]
        for lock in locks:
            lock.acquire()
            kv.delete(lock.key)
        raftkv_cluster.advance(2)
        assert locks[0].lost.is_set()
        assert locks[1].valid_for == 0
        with pytest.raises(LockLost):
            locks[2].check()


@pytest.mark.slow
def test_a_release_is_no_loss_for_a_blocking_client(raftkv_cluster):
    with raftkv.Client() as kv:
        kv.pool("p").create({"gpu": 1})
        kv.queue("q").put("x")
        events = []
        for block in (kv.lock("x"), kv.pool("p").acquire({"gpu": 1}), kv.queue("q").claim()):
            with block as held:
                events.append(held.lost)
        raftkv_cluster.advance(60)
        assert not any(event.wait(0.05) for event in events)


async def test_breaking_ends_only_the_hold_with_this_token(kv):
    lock, below = kv.lock("x"), await acquired(kv.lock("x/y"))
    assert not await lock.locked()
    async with lock:
        earlier = lock.token
    await lock.acquire()
    data = (await kv.put("x/data", "")).revision
    assert [await lock.break_hold(token) for token in (earlier, below.token, data, 0)] == [False] * 4
    assert await kv.lock("x").locked()
    assert await kv.lock("x").break_hold(lock.token)
    assert not await lock.locked()
    assert await below.locked()


async def test_a_leader_is_cancelled_at_the_loss_and_leads_again(kv):
    election, tokens = kv.election("x"), []

    async def work():
        tokens.append(election.token)
        if len(tokens) == 3:
            return "done"
        await kv.delete(election.key)
        await (asyncio.Event().wait() if len(tokens) == 1 else election.guard().put("data", ""))
        raise AssertionError("it has gone on")

    assert await election.keep_leading(work) == "done"
    assert len(set(tokens)) == 3
    assert await election.leader() is None


def test_a_blocking_leader_leads_again(raftkv_cluster):
    with raftkv.Client() as kv:
        election, tokens = kv.election("x"), []

        def work():
            tokens.append(election.token)
            if len(tokens) == 2:
                raise ValueError("its own")
            kv.delete(election.key)
            assert election.lost.wait(30)

        with pytest.raises(ValueError, match="its own"):
            election.keep_leading(work)
        with pytest.raises(TypeError, match="plain function"):
            election.keep_leading(lambda: asyncio.sleep(0))
        assert election.leader() is None


async def test_a_dropped_item_is_free_and_the_other_claims_stay(kv):
    queue = kv.queue("q", ttl=2)
    for value in ("kept", "dropped"):
        await queue.put(value)
    kept = await queue.claim(0)
    await queue.claim(0)
    gc.collect()
    with pytest.raises(NotAcquired):  # a worker that skips an item does not get it again at once
        await queue.claim(0.1)
    assert (await kv.queue("q").claim(5)).text == "dropped"
    await kept.ack()


@pytest.mark.parametrize("error", [None, ValueError("its own")])
@pytest.mark.parametrize("recipe", ["lock", "pool", "queue"])
async def test_an_outage_that_outlasts_the_lease_changes_no_outcome_of_a_block(memory_cluster, recipe, error):
    kv = memory_cluster.connect(timeout=0.3)
    await kv.pool("p").create({"gpu": 1})
    await kv.queue("q").put("x")
    blocks = {
        "lock": lambda: kv.lock("x", ttl=2),
        "pool": lambda: kv.pool("p").acquire({"gpu": 1}, ttl=2),
        "queue": lambda: kv.queue("q", ttl=2).claim(),
    }

    async def work():
        async with blocks[recipe]():
            memory_cluster.disconnect()
            if error:
                raise error

    assert await asyncio.gather(work(), return_exceptions=True) == [error]


async def test_waiting_through_an_outage_gets_one_line_and_ends_at_the_timeout(memory_cluster, caplog):
    kv = memory_cluster.connect(timeout=0.3)
    memory_cluster.disconnect()
    with caplog.at_level(logging.WARNING), pytest.raises(Unreachable):
        await kv.lock("x").acquire(4)
    assert 4 <= memory_cluster.now_s < 5
    (message,) = caplog.messages
    assert mentions(message, "waiting", "lock 'x'")


async def test_observers_go_on_after_an_outage_and_a_compaction(memory_cluster, kv):
    election, observer = await leading(kv.election("x")), memory_cluster.connect(timeout=0.3)
    leaders, members = observer.election("x").observe(), observer.group("g").changes()
    assert (await anext(leaders)).token == election.token
    assert await anext(members) == []
    memory_cluster.disconnect(observer)
    await election.resign()
    await election.campaign()
    name = await kv.group("g").join()
    await kv.compact((await kv.put("other", "")).revision)
    seen, end = asyncio.gather(anext(leaders), anext(members)), memory_cluster.now_s + 2
    while memory_cluster.now_s < end and not seen.done():
        await asyncio.sleep(0)
    memory_cluster.reconnect(observer)
    leader, (member,) = await seen
    assert (leader.token, member.name) == (election.token, name)
    await leaders.aclose()
    await members.aclose()


async def test_a_grant_whose_key_is_overwritten_is_lost(kv):
    await kv.pool("p").create({"gpu": 1})
    grant = await kv.pool("p").acquire({"gpu": 1})
    lost = grant.lost
    await kv.put(grant.key, "no record")
    await asyncio.wait_for(lost.wait(), 20)
