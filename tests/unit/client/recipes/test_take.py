"""`take`, `wait_prefix` and `poll`, on the cluster in memory.

The store's model (tests/properties) holds the rules of TAKE.
"""

import asyncio

import pytest

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS
from raftkv.errors import DeadlineExceeded, InvalidRequest, KeyTooLarge, Unsupported
from raftkv.wire.commands import TAKE, failure


@pytest.fixture(params=["this version", "older members"])
def either(request, memory_cluster, kv, monkeypatch):
    answer = memory_cluster.answer
    if request.param == "older members":
        monkeypatch.setattr(
            memory_cluster, "answer", lambda sent: failure(Unsupported()) if sent[0] == TAKE else answer(sent)
        )
    return kv


async def test_the_first_keys_are_deleted_or_moved(either):
    kv = either
    lease = await kv.lease_grant(60)
    for key in ("in", "in/c", "in/a", "in/b", "in/d", "in0", "out/c"):
        await kv.put(key, key, lease=lease)
    first, replaced = await kv.get_kv("in/a"), await kv.get_kv("out/c")
    assert await kv.take("in/") == [first]
    moved = await kv.take("in/", 2, move_to="out/")
    assert moved == await kv.get_prefix("out/")
    assert [(pair.key, pair.value, pair.lease) for pair in moved] == [(b"out/b", b"in/b", 0), (b"out/c", b"in/c", 0)]
    assert moved[1].create_revision == replaced.create_revision
    assert [pair.key for pair in await kv.take("in/", 1000)] == [b"in/d"]
    assert await kv.take("in/") == []
    assert (await kv.lease_ttl(lease, keys=True)).keys == [b"in", b"in0"]


async def test_clients_that_take_together_share_the_keys(either):
    for number in range(40):
        await either.put(f"in/{number:02}", "")
    shares = await asyncio.gather(*(either.take("in/", 5) for _ in range(10)))
    assert sorted(pair.key for share in shares for pair in share) == [b"in/%02d" % number for number in range(40)]


async def test_a_stale_holder_takes_nothing(either):
    await either.put("in/a", "")
    async with either.lock("taker") as lock:
        guarded = lock.guard()
    for prefix in ("in/", "empty/"):
        with pytest.raises(raftkv.FencingTokenStale):
            await guarded.take(prefix)
    assert await either.count("in/") == 1


async def test_a_key_that_would_be_too_long_moves_none(either):
    for key in ("in/a", "in/" + "b" * (DEFAULT_LIMITS.key_bytes_max - 3)):
        await either.put(key, "")
    with pytest.raises(KeyTooLarge):
        await either.take("in/", 2, move_to="longer/")
    assert (await either.count("in/"), await either.count("longer/")) == (2, 0)


@pytest.mark.parametrize(
    ("prefix", "limit", "move_to"),
    [("", 1, None), ("in/", 0, None), ("in/", 1001, None), ("in/", 1.5, None)]
    + [("in/", 1, move_to) for move_to in ("", "in", "in/", "in/done/")],
)
async def test_bad_arguments_are_refused(kv, prefix, limit, move_to):
    await kv.put("in/a", "")
    with pytest.raises(InvalidRequest):
        await kv.take(prefix, limit, move_to=move_to)
    assert await kv.get("in/a") == b""


async def test_a_wait_ends_at_the_first_put_below_its_prefix(memory_cluster, kv):
    old = (await kv.put("in/old", "")).revision
    with pytest.raises(DeadlineExceeded):
        await kv.wait_prefix("in/", after=old, timeout=2)
    assert 1.9 < memory_cluster.now_s < 2.1
    waiting = kv.start(lambda kv: kv.wait_prefix("in/", after=old, timeout=60))
    for write in (kv.put("in0", ""), kv.delete("in/old"), kv.put("in/new", "1")):
        await write
    assert (await waiting).key == b"in/new"


def test_a_blocking_watch_goes_on_after_a_poll_without_an_event(raftkv_cluster):
    with raftkv.Client() as kv, kv.watch("k") as watch:
        assert watch.poll(3) is None
        assert raftkv_cluster.now_s >= 3
        kv.put("k", "v")
        assert watch.poll(0).value == b"v"
        watch.close()
        assert watch.poll(60) is None
