"""Very short and very long waits of a proxy's clients, in virtual time."""

import asyncio

import pytest

from raftkv.rendezvous.runs import show_run
from raftkv.torch import proxy
from raftkv.torch.proxy_waits import NOTICES_MAX
from tests.unit.torch.proxy_ranks import CANCEL, NO, YES, Rank, with_ranks
from tests.unit.torch.proxy_writes import number, request, wait_for

ADDRESSES = [b"/default_pg/0//cpu//0/%d" % rank for rank in range(100)]


async def waits(rank, *keys, seconds=0.001):
    """Whether torch's `wait` with this timeout succeeds."""
    try:
        await asyncio.wait_for(rank.expect(wait_for(*keys), YES), seconds)
    except TimeoutError:
        await rank.expect(CANCEL, NO)
        return False
    return True


async def cause(world):
    (run,) = await show_run(world.connect(), "job")
    return run.cause


@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"b"]])
def test_the_retry_of_a_wait_that_is_shorter_than_a_read_succeeds(monkeypatch, keys):
    async def scenario(world, other, a):
        assert not (await waits(a, *keys) or await waits(a, *keys))
        await other.multi_set(keys, keys)
        assert await waits(a, *keys) or await waits(a, *keys)
        await other.delete_key("a")
        assert not await waits(a, *keys, seconds=2)

    with_ranks(monkeypatch, 1, scenario)


def test_a_retry_does_not_find_a_deleted_key(monkeypatch):
    async def scenario(world, other, a, b):
        await other.set("k", "")
        await waits(a, b"k")
        await b.expect(request(proxy.DELETE_KEY, b"k"), number(1))
        assert not await waits(a, b"k", seconds=2)

    with_ranks(monkeypatch, 2, scenario)


def test_the_retry_of_a_get_reads_the_current_value(monkeypatch):
    async def scenario(world, other, a):
        await other.set("k", "old")
        await a.expect(wait_for(b"k"), YES)
        await a.expect(CANCEL, NO)  # the answer came too late
        await other.set("k", "new")
        assert await waits(a, b"k")
        await a.expect(request(proxy.GET, b"k"), number(3) + b"new")

    with_ranks(monkeypatch, 1, scenario)


def test_the_trace_of_a_barrier_finds_exactly_the_missing_ranks(monkeypatch):
    async def scenario(world, other, a):
        for rank in (2, 3, 5):
            await other.set(f"/exit{rank}/TRACE", "")
        assert not await waits(a, b"/exit1/TRACE", seconds=10)
        assert [rank for rank in range(2, 7) if not await waits(a, b"/exit%d/TRACE" % rank)] == [4, 6]

    with_ranks(monkeypatch, 1, scenario)


def test_a_hanging_start_names_the_ranks_that_are_still_missing(monkeypatch, caplog):
    async def scenario(world, other, *ranks):
        await other.multi_set(ADDRESSES[:2], ["", ""])
        for rank in ranks:
            await rank.send(wait_for(*ADDRESSES))
        await asyncio.sleep(9)
        assert not caplog.messages and not await cause(world)
        await asyncio.sleep(3)
        for text in (caplog.text, await cause(world)):
            assert "for key '/default_pg/0//cpu//0/2', " in text
            assert "missing: rank 2, rank 3, " in text and "rank 11 and more" in text
        await other.multi_set(ADDRESSES[2:99], [""] * 97)
        await asyncio.sleep(11)
        assert (await cause(world)).endswith("missing: rank 99")
        await other.set(ADDRESSES[99], "")
        assert not await cause(world)
        assert len(caplog.messages) == 1

    with_ranks(monkeypatch, 2, scenario)


@pytest.mark.parametrize(
    ("sent", "ending"),
    [
        (wait_for(b"/default_pg/0//cuda//0"), "missing: rank 0"),
        (wait_for(b"/default_pg/0//cuda//UniqueNCCLID:0"), "missing: rank 0"),
        (wait_for(b"/default_pg/0//cuda//UniqueNCCLID:1"), "ID:1'"),
        (wait_for(b"/default_pg/0//3//cpu//0/1"), "missing: rank 1 of process group 3"),
        (wait_for(b"/default_pg/0//cuda//0:1"), "0:1'"),
        (wait_for(b"/shard/0/1"), "for key '/shard/0/1'"),
        (wait_for(b"/default_pg/0//progress//3/1"), "3/1'"),
        (wait_for(b"\xff\n"), "\\n'"),
        (request(proxy.BARRIER, b"/start", 2), "for barrier '/start'"),
    ],
    ids=["nccl", "first of several ids", "second id", "subgroup", "send", "own key", "own prefix", "binary", "barrier"],
)
def test_a_rank_is_named_only_if_the_key_shows_it(monkeypatch, sent, ending):
    async def scenario(world, other, a):
        await a.send(sent)
        await asyncio.sleep(12)
        assert (await cause(world)).endswith(ending)
        await a.leave()
        await asyncio.sleep(2)
        assert not await cause(world)

    with_ranks(monkeypatch, 1, scenario)


def test_waits_on_purpose_get_one_notice_and_hide_no_hanging_start(monkeypatch, caplog):
    async def scenario(world, other, a):
        for step in range(5):
            await waits(a, b"step/%d" % step, seconds=30)
        assert len(caplog.messages) == 1
        await waits(a, ADDRESSES[1], seconds=12)
        assert "missing: rank 1" in caplog.messages[1]
        for _ in range(5):
            await waits(a, b"a", b"b", seconds=2)
        assert len(caplog.messages) == 3
        assert await other.num_keys() == 0

    with_ranks(monkeypatch, 1, scenario)


def test_a_slow_start_hides_no_later_group_that_hangs(monkeypatch, caplog):
    async def scenario(world, other, a):
        for group in (1, 1, *range(2, NOTICES_MAX + 3)):
            await waits(a, b"/default_pg/0//%d//cpu//0/1" % group, seconds=12)
        assert len(caplog.messages) == NOTICES_MAX and "rank 1 of process group 2" in caplog.messages[1]

    with_ranks(monkeypatch, 1, scenario)


@pytest.mark.parametrize(("slice_s", "work_s", "is_shown"), [(10, 0.1, True), (3, 2, False), (0.1, 0.1, False)])
def test_a_wait_in_slices_is_shown_but_a_poll_is_not(monkeypatch, slice_s, work_s, is_shown):
    async def scenario(world, other, a):
        ends_at = world.now + 15
        while world.now < ends_at:
            await waits(a, b"last_worker", seconds=slice_s)
            await asyncio.sleep(work_s)
        await a.send(wait_for(b"last_worker"))
        await asyncio.sleep(2)
        assert ("last_worker" in await cause(world)) == is_shown

    with_ranks(monkeypatch, 1, scenario)


def test_the_waits_are_shown_also_after_an_outage(monkeypatch):
    async def scenario(world, other, a):
        await world.connect().put("rdzv/job/0/awaited/foreign", "[1]")
        async with proxy.Proxy(other) as second:
            b = Rank(second)
            await a.send(wait_for(ADDRESSES[1]))
            await b.send(wait_for(ADDRESSES[2]))
            world.cluster.disconnect(world.victim)
            await asyncio.sleep(45)
            world.cluster.reconnect(world.victim)
            await asyncio.sleep(12)
            assert (await cause(world)).endswith("missing: rank 1, rank 2")
        assert (await cause(world)).endswith("missing: rank 1")
        await b.leave()

    with_ranks(monkeypatch, 1, scenario)
