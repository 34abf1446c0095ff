"""The rendezvous on three nodes: TCPStore's semantics method by method, rounds that do not see each other, and leaders
that die in the middle.
"""

import asyncio
import gc
import os
import pickle
import re
import threading
from typing import Any, Callable

import pytest

import raftkv
from raftkv.api.blocking.rendezvous import Store
from raftkv.client.recipes.base.adapter import run
from raftkv.errors import DeadlineExceeded, InvalidRequest, LockLost, NotANumber, QueueEmpty
from raftkv.torch.proxy import Proxy
from tests.support.processes.faults import kill_and_pause_leaders
from tests.support.waiting import wait_until
from tests.unit.torch.proxy_writes import WRITES

pytestmark = pytest.mark.integration

# These tests also run on etcd, where waiting for 150 keys takes 300 requests, one after the other.
TIMEOUT_S = 60


@pytest.fixture
def store(kv, request):
    with kv.rendezvous(request.node.name, 0, timeout=TIMEOUT_S) as made:
        yield made


def test_values(store):
    with pytest.raises(DeadlineExceeded):
        store.get("a", timeout=0.2)
    store.set("a", "1")
    store.set("a", b"\xff")
    assert store.get("a") == b"\xff"
    assert store.delete_key("a")
    assert not store.delete_key("a")
    assert store.num_keys() == 0
    store.append("log", "x")
    store.append("log", "y")
    assert store.get("log") == b"xy"
    store.multi_set(["m1", "m2"], ["1", "2"])
    assert store.multi_get(["m2", "m1", "m2"][:2]) == [b"2", b"1"]
    with pytest.raises(InvalidRequest):
        store.multi_set(["m1"], [])
    many = [f"k{number}" for number in range(150)]
    store.multi_set(many, many)
    assert store.multi_get(many) == [name.encode() for name in many]
    assert store.check(many)
    assert not store.check([*many, "other"])
    assert store.check([])
    store.wait([])
    store.wait(many)
    with pytest.raises(DeadlineExceeded):
        store.wait([*many, "other"], timeout=0.2)
    assert store.num_keys() == 153


@pytest.mark.parametrize("last", ["", "with a \0 byte"])
def test_many_values_come_in_the_order_of_their_keys_once_all_exist(store, last):
    keys = [*map(str, range(40, 0, -1)), "7", last]
    store = store.prefixed("group")
    store.multi_set(keys[:-1], keys[:-1])
    with pytest.raises(DeadlineExceeded, match=re.escape(f"waiting for {last.encode()!r} (of 42 keys)")):
        store.multi_get(keys, timeout=0.2)
    store.set(last, last)
    assert store.multi_get(keys) == [key.encode() for key in keys]


def test_numbers_are_decimal_text(store):
    assert [store.add("n", 5), store.add("n", -2), store.add("n", 0)] == [5, 3, 3]
    assert store.get("n") == b"3"
    store.set("n", "40")
    assert store.add("n", 2) == 42
    store.set("n", "text")
    with pytest.raises(NotANumber):
        store.add("n", 1)


@pytest.mark.parametrize(
    ("before", "expected", "desired", "answer", "after"),
    [
        (None, "", "new", b"new", b"new"),
        (None, "old", "new", b"old", None),
        ("old", "old", "new", b"new", b"new"),
        ("other", "old", "new", b"other", b"other"),
        ("other", "", "new", b"other", b"other"),
        ("", "", "new", b"new", b"new"),
    ],
)
def test_compare_set(kv, before, expected, desired, answer, after):
    with kv.rendezvous(f"cas {before} {expected}", 0) as store:
        if before is not None:
            store.set("k", before)
        assert store.compare_set("k", expected, desired) == answer
        assert (store.get("k") if store.check(["k"]) else None) == after


def test_a_waiter_is_woken_by_every_kind_of_write(store):
    writes = {
        "set": lambda: store.set("set", "x"),
        "add": lambda: store.add("add", 1),
        "append": lambda: store.append("append", "x"),
        "multi_set": lambda: store.multi_set(["multi_set"], ["x"]),
        "compare_set": lambda: store.compare_set("compare_set", "", "x"),
        "queue": lambda: store.queue_push("queue", "x"),
    }
    woken: list[str] = []

    def wait_for(name: str) -> None:
        store.clone().wait([name])
        woken.append(name)

    threads = [threading.Thread(target=wait_for, args=(name,)) for name in writes]
    everything = threading.Thread(target=lambda: (store.wait(list(writes)), woken.append("all")))
    for thread in (*threads, everything):
        thread.start()
    for count, (name, write) in enumerate(writes.items(), 1):
        write()
        wait_until(lambda name=name: name in woken, f"{name} to wake its waiter")
        assert len(woken) == count or (count == len(writes) and "all" in woken)
    for thread in (*threads, everything):
        thread.join()
    assert "all" in woken


@pytest.mark.parametrize("order", [1, -1], ids=["in order", "the last one first"])
def test_a_wait_for_many_keys_needs_them_all_queues_included(store, order):
    names = [f"n{number:03d}" for number in range(70)]
    queues = set(names[::9])
    woken = threading.Event()
    waiter = threading.Thread(target=lambda: (store.clone().wait(names), woken.set()))
    waiter.start()
    for name in names[::order]:
        assert not woken.is_set(), f"{name} is not there"
        store.queue_push(name, "x") if name in queues else store.set(name, "x")
    waiter.join(30)
    assert woken.is_set()


def test_queues(store):
    assert store.queue_len("q") == 0
    with pytest.raises(QueueEmpty):
        store.queue_pop("q", block=False)
    with pytest.raises(DeadlineExceeded):
        store.queue_pop("q", timeout=0.2)
    for value in ("1", "2", "3"):
        store.queue_push("q", value)
    assert store.queue_len("q") == 3
    assert store.check(["q"])
    assert (store.num_keys(), store.list_keys()) == (0, []), "queues are not counted"
    assert [store.queue_pop("q") for _ in range(3)] == [b"1", b"2", b"3"]
    assert not store.check(["q"])
    popped: list[bytes] = []
    poppers = [threading.Thread(target=lambda: popped.append(store.queue_pop("q"))) for _ in range(4)]
    pushers = [threading.Thread(target=store.queue_push, args=("q", str(number))) for number in range(4)]
    for thread in (*poppers, *pushers):
        thread.start()
    for thread in (*poppers, *pushers):
        thread.join()
    assert sorted(popped) == [b"0", b"1", b"2", b"3"]


def test_barriers_are_for_one_use(store):
    passed: list[int] = []

    def come(number: int) -> None:
        store.barrier("b", 3)
        passed.append(number)

    threads = [threading.Thread(target=come, args=(number,)) for number in range(3)]
    for thread in threads[:2]:
        thread.start()
    with pytest.raises(DeadlineExceeded):
        store.barrier("other", 2, timeout=0.2)
    assert passed == []
    threads[2].start()
    for thread in threads:
        thread.join()
    assert len(passed) == 3
    store.barrier("b", 3)
    assert store.num_keys() == 0


def test_prefixes_and_clones(store):
    inner = store.prefixed("B").prefixed("A")
    inner.set("k", "x")
    assert store.get("B/A/k") == b"x"
    assert inner.list_keys() == [b"k"]
    assert store.prefixed("B").list_keys() == [b"A/k"]
    assert inner.num_keys() == store.num_keys() == 1
    twin = store.clone()
    assert twin.timeout == store.timeout == TIMEOUT_S
    twin.set_timeout(5)
    assert store.timeout == TIMEOUT_S
    for bad in (0, -1, float("nan")):
        with pytest.raises(InvalidRequest):
            twin.set_timeout(bad)


def test_a_round_sees_nothing_of_another_and_ends_with_its_last_participant(kv, healthy):
    with raftkv.Client(healthy.endpoints) as other:
        first, same, second = (
            kv.rendezvous("run", 1, ttl=3),
            other.rendezvous("run", 1, ttl=3),
            other.rendezvous("run", 2, ttl=3),
        )
        with first, same:
            first.set("k", "1")
            first.add("n", 1)
            first.append("a", "x")
            first.queue_push("q", "x")
            first.barrier("b", 1)
            assert same.get("k") == b"1"
            with second:
                assert not second.check(["k"])
                second.set("k", "2")
            assert first.get("k") == b"1"
            lease = kv.get_prefix("rdzv/run/1/")[0].lease
            assert {pair.lease for pair in kv.get_prefix("rdzv/run/1/")} == {lease}, "all on the lease of the round"
        wait_until(lambda: not kv.get_prefix("rdzv/run/"), "the rounds to end")
    with kv.rendezvous("run", 1) as again:
        assert again.num_keys() == 0
        again.set("k", "1")
        kv.lease_revoke(kv.get_prefix("rdzv/run/1/")[0].lease)
        with pytest.raises(LockLost):
            again.set("k", "x")
    for bad in (("", 0), ("a/b", 0), ("a", -1)):
        with pytest.raises(InvalidRequest):
            kv.rendezvous(*bad)


def test_a_participant_of_an_ended_rendezvous_cannot_write_to_its_successor(kv, healthy):
    """Found by an hour of faults: the next life has the same name and a lease of the same id, and the old participant
    went on in it with its old rank.
    """
    writes: list[Callable[[Store], Any]] = [
        lambda store: store.add("ranks", 1),
        lambda store: store.set("address/1", "old"),
        lambda store: store.append("log", "old"),
        lambda store: store.compare_set("address/9", "", "old"),
        lambda store: store.delete_key("address/1"),
        lambda store: store.multi_set(["address/1"], ["old"]),
        lambda store: store.queue_push("queue", "old"),
        lambda store: store.queue_pop("queue", block=False),
        lambda store: store.barrier("all", 2),
    ]
    for number, write in enumerate(writes):
        with raftkv.Client(healthy.endpoints) as other:
            before, after = kv.rendezvous("lives", number, ttl=60), other.rendezvous("lives", number, ttl=60)
            with before:
                assert before.add("ranks", 1) == 1
                kv.lease_revoke(kv.get_prefix(f"rdzv/lives/{number}/")[0].lease)
                with after:
                    assert after.token is not None and before.token is not None and after.token > before.token
                    assert after.add("ranks", 1) == 1
                    after.set("address/1", "new")
                    after.queue_push("queue", "new")
                    held = kv.get_prefix(f"rdzv/lives/{number}/")
                    with pytest.raises(LockLost, match="the round has ended"):
                        write(before)
                    assert kv.get_prefix(f"rdzv/lives/{number}/") == held
                    assert len({pair.lease for pair in held}) == 1


def test_waits_end_with_the_life_that_they_are_in(kv, healthy):
    with raftkv.Client(healthy.endpoints) as other, other.rendezvous("waits", 1, ttl=2) as store:
        store.set("k", "1")
        lease = kv.get_prefix("rdzv/waits/1/")[0].lease
        kv.lease_revoke(lease)
        for wait in (
            lambda: store.get("never", 60),
            lambda: store.wait(["never"], 60),
            lambda: store.queue_pop("never", timeout=60),
        ):
            with pytest.raises(LockLost):
                wait()


@pytest.mark.long
def test_a_round_goes_on_after_an_outage_that_was_longer_than_its_ttl(real_cluster):
    """Nothing expires without a leader, and a new one gives each lease its full time."""
    with raftkv.Client(real_cluster.endpoints, timeout=60) as kv, kv.rendezvous("outage", 0, ttl=6) as store:
        store.set("before", "1")
        token = store.token
        with kv.lease(7) as lease:
            for node in real_cluster.nodes:
                node.kill()
            wait_until(lease.lost.is_set, "a lease of a longer ttl to be lost")
        real_cluster.start()
        assert store.get("before") == b"1"
        store.set("after", "1")
        assert store.token == token


@pytest.mark.long
async def test_three_hundred_ranks_meet_while_leaders_die(real_cluster):
    """Each sets its address, waits for all others, and passes three barriers; nobody's number is given twice."""
    ranks = 300
    numbers: list[int] = []
    opened = [raftkv.connect(real_cluster.endpoints, timeout=30) for _ in range(4)]

    async def take_part(place: int) -> None:
        store = opened[place % 4].rendezvous("big", 0, timeout=100)
        rank = await store.add("rank", 1) - 1
        numbers.append(rank)
        await store.set(f"address/{rank}", f"10.0.0.{rank}")
        await store.barrier("all here", ranks)
        names = [f"address/{other}" for other in range(0, ranks, 37)]
        assert await store.multi_get(names) == [f"10.0.0.{other}".encode() for other in range(0, ranks, 37)]
        for round_ in range(2):
            await asyncio.sleep(0.5)
            await store.barrier(f"step {round_}", ranks)

    async with asyncio.TaskGroup() as group:
        for place in range(ranks):
            group.create_task(take_part(place))
        await kill_and_pause_leaders(real_cluster, between_s=0.5)
    assert sorted(numbers) == list(range(ranks))
    assert await opened[0].rendezvous("big", 0).num_keys() == ranks + 1
    for kv in opened:
        await kv.close()


@pytest.mark.long
def test_as_many_keys_as_a_large_job_has(store):
    keys = [f"default_pg/0//cpu//0/rank/{number}" for number in range(8_192)]
    values = [key.encode() * 8 for key in keys]
    store.multi_set(keys, values)
    timeout_s = 5 * TIMEOUT_S  # on etcd, the wait takes 16,384 requests
    store.wait(keys, timeout_s)
    assert store.check(keys)
    assert store.multi_get(keys, timeout_s) == values
    assert run(store._async._read(keys)) == values, "as the proxy reads them"


@pytest.mark.long
def test_values_that_do_not_fit_into_one_request(store):
    keys = [str(number) for number in range(64)]
    values = [key.encode() * 50_000 for key in keys]
    store.multi_set(keys, values)
    assert store.multi_get(keys) == values
    assert run(store._async._read(keys)) == values, "as the proxy reads them"


@pytest.mark.long
async def test_the_proxy_does_each_write_once_although_the_answers_stay_away(healthy, request, caplog):
    """Stopped members have the attempts in their sockets, and get all of them when they go on."""
    async with (
        raftkv.connect(healthy.endpoints, timeout=1) as kv,
        kv.rendezvous(request.node.name, 0) as store,
        Proxy(store, slow_s=3) as proxy,
        asyncio.timeout(TIMEOUT_S),
    ):
        reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
        for place, (sent, answer) in enumerate(WRITES):
            if is_stopped := place in (0, 2, 4):
                caplog.clear()
                for node in healthy.nodes:
                    node.pause()
            try:
                writer.write(sent)
                while is_stopped and "waits for the cluster" not in caplog.text:
                    await asyncio.sleep(0.05)
            finally:
                for node in healthy.nodes if is_stopped else ():
                    node.resume()
            assert await reader.readexactly(len(answer)) == answer
        writer.close()


@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")  # the copied clients are never closed
def test_a_dropped_store_keeps_its_round_only_as_long_as_its_client(kv):
    def in_use():
        return {*threading.enumerate(), *os.listdir("/dev/fd")}

    kv.rendezvous("kept", 0, ttl=3).set("master", "a")
    before = in_use()
    for _ in range(10):
        pickle.loads(pickle.dumps(kv.rendezvous("dropped", 0, ttl=4))).add("done", 1)
    gc.collect()
    wait_until(lambda: not kv.count("rdzv/dropped/"), "the round to expire")
    gc.collect()
    assert len(in_use() - before) < 10
    assert kv.rendezvous("kept", 0).get("master", timeout=0) == b"a"
