"""A rank's connection to the proxy outlives outages, in virtual time. tests/integration has the lost answers."""

import asyncio

import pytest

from raftkv.errors import DeadlineExceeded
from raftkv.torch import proxy
from tests.unit.client.recipes.faults import Fault, at_each_request
from tests.unit.torch.proxy_ranks import Rank
from tests.unit.torch.proxy_writes import WRITES, number, request, wait_for

NO_FAULT = Fault("none")


@pytest.mark.parametrize(
    "fault",
    [
        Fault("request lost", 3),
        Fault("request lost", 140),
        Fault("quota", 45),
        *(pytest.param(Fault("cluster away", seconds), marks=pytest.mark.long) for seconds in (8, 20, 45, 140)),
    ],
    ids=str,
)
def test_each_write_is_done_once_wherever_an_outage_begins(monkeypatch, caplog, fault):
    async def scenario(world):
        caplog.clear()
        rank = Rank(world.victim.rendezvous("job", 0, ttl=600))
        for sent, answer in WRITES:
            await rank.expect(sent, answer)
        await rank.leave()
        lines = [line.split()[3] for line in caplog.messages if line.startswith("the ranks' store")]
        assert lines in ([], ["waits", "gets"])
        assert not lines or "gets answers from the cluster again after" in caplog.text
        logged.extend(lines)

    logged = []
    assert at_each_request(monkeypatch, fault, scenario) > 10
    assert logged


def once(monkeypatch, scenario):
    """Run a scenario that makes its own faults."""

    async def run(world):
        await world.settle()
        await scenario(world)

    at_each_request(monkeypatch, NO_FAULT, run)


def test_a_wait_behind_a_stuck_write_is_cancelled_and_the_write_outlives_its_rank(monkeypatch):
    async def scenario(world):
        async with world.connect().rendezvous("job", 0) as other, world.victim.rendezvous("job", 0) as store:
            rank = Rank(store)
            world.cluster.disconnect(world.victim)
            rank.requests.feed_data(request(proxy.APPEND, b"a", b"x") + wait_for(b"never"))
            await asyncio.sleep(45)
            await rank.expect(bytes((proxy.CANCEL_WAIT,)), b"\1")
            rank.requests.feed_data(request(proxy.ADD, b"unanswered", 1))
            rank.requests.feed_eof()
            await asyncio.sleep(45)
            world.cluster.reconnect(world.victim)
            await rank.served
            assert (await other.list_keys(), await other.get("a")) == ([b"a"], b"x")

    once(monkeypatch, scenario)


@pytest.mark.parametrize("is_queue", [False, True])
def test_a_wait_outlives_the_ttl_while_others_keep_the_round(monkeypatch, is_queue):
    async def scenario(world):
        async with world.connect().rendezvous("job", 0) as other, world.victim.rendezvous("job", 0) as store:
            rank = Rank(store)
            rank.requests.feed_data(wait_for(b"late"))
            await asyncio.sleep(1)
            world.cluster.disconnect(world.victim)
            await asyncio.sleep(140)
            await (other.queue_push if is_queue else other.set)("late", "")
            world.cluster.reconnect(world.victim)
            await rank.expect(b"", b"\0")
            await rank.leave()

    once(monkeypatch, scenario)


def test_an_expired_round_is_not_started_again_and_the_log_names_the_option(monkeypatch, caplog):
    async def scenario(world):
        rank = Rank(world.victim.rendezvous("job", 0))
        await rank.expect(request(proxy.ADD, b"n", 1), number(1))
        world.cluster.disconnect(world.victim)
        await asyncio.sleep(45)
        world.cluster.reconnect(world.victim)
        rank.requests.feed_data(request(proxy.ADD, b"n", 1))
        await rank.served

    once(monkeypatch, scenario)
    assert "its lease has expired" in caplog.text
    assert "--ttl" in caplog.text


@pytest.mark.parametrize(
    ("sent", "cause"),
    [(b"\x16\x03\x01", "TORCH_TCPSTORE_TLS_"), (request(proxy.SET, b"k", bytes(3 << 20)), "too_large")],
    ids=["tls", "large"],
)
def test_the_log_says_why_a_rank_has_lost_its_store(monkeypatch, caplog, sent, cause):
    async def scenario(world):
        rank = Rank(world.victim.rendezvous("job", 0))
        rank.requests.feed_data(sent)
        await rank.served

    once(monkeypatch, scenario)
    assert "this rank has lost its store" in caplog.text
    assert cause in caplog.text


def test_a_timeout_names_the_missing_keys(monkeypatch, caplog):
    async def scenario(world):
        store, keys = world.victim.rendezvous("job", 0), [b"%d" % place for place in range(100)]
        await store.multi_set(keys[:40] + keys[41:99], [""] * 98)
        for call in (store.wait, store.multi_get):
            with pytest.raises(DeadlineExceeded, match=r"^timeout.* for b'40', b'99' \(of 100 keys\)"):
                await call(keys, 1)
        with pytest.raises(DeadlineExceeded, match=r"b'x9' and more \(of 100 keys\)"):
            await store.wait([b"x" + key for key in keys], 1)
        rank = Rank(store)
        await rank.expect(wait_for(*keys) + bytes((proxy.CANCEL_WAIT,)), b"\1")
        await rank.leave()

    once(monkeypatch, scenario)
    assert "for b'40', b'99' (of 100 keys)" in caplog.text


def test_the_requests_for_many_waiters_grow_linearly(monkeypatch):
    async def scenario(world):
        for count in (16, 128):
            store, before = world.victim.rendezvous(f"job-{count}", 0), world.requests
            ranks, keys = [Rank(store) for _ in range(count)], [b"%d" % place for place in range(count)]
            waits = asyncio.gather(*(rank.expect(wait_for(key), b"\0") for rank, key in zip(ranks, keys, strict=True)))
            for key in keys:
                await store.set(key, "")
            await waits
            assert world.requests - before <= 2 * count + 10
            await asyncio.gather(*(rank.leave() for rank in ranks))

    once(monkeypatch, scenario)
