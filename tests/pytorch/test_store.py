"""The store and the proxy beside torch's own TCPStore: the same calls, the same answers, the same kinds of errors."""

import random
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, Callable

import pytest

from raftkv.torch.proxy import GET, MULTI_GET, VALIDATE, VALIDATION_MAGIC, WAIT
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.ports import PortReservations
from tests.support.waiting import wait_until

from .programs import LONG, Start, finish, output_of, script, start_proxy, tcp_store

SHORT = timedelta(milliseconds=300)  # of calls that are in vain


def in_vain(call: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """A call that takes no timeout of its own, where nothing will come."""

    def hurried(store: Any) -> Any:
        store.set_timeout(SHORT)
        try:
            return call(store)
        finally:
            store.set_timeout(LONG)

    return hurried


class Stores:
    """TCPStore itself, and both of ours."""

    def __init__(self, cluster: Cluster, run_id: str, ports: PortReservations, start: Start) -> None:
        from raftkv.torch import RaftKVStore

        master, listener = ports.take(), ports.take()
        start_proxy(start, cluster.endpoints, run_id, listener, round_=1)
        self.ports = {"TCPStore": master, "proxy": listener}
        self.own = RaftKVStore(cluster.endpoints, run_id, 0, timeout=LONG)
        assert self.own.timeout == LONG
        self.all = {"TCPStore": tcp_store(master, serves=True), "RaftKVStore": self.own, "proxy": tcp_store(listener)}

    def ask(self, call: Callable[[Any], Any]) -> dict[str, Any]:
        """What each says; an error by its kind."""
        answers: dict[str, Any] = {}
        for name, store in self.all.items():
            try:
                answers[name] = call(store)
            except Exception as error:
                answers[name] = type(error).__name__
        return answers

    def same(self, what: str, call: Callable[[Any], Any]) -> Any:
        answers = self.ask(call)
        assert answers["RaftKVStore"] == answers["proxy"] == answers["TCPStore"], f"{what}: {answers}"
        return answers["TCPStore"]


@pytest.fixture
def stores(shared_cluster, ports, start, request):
    return Stores(shared_cluster, request.node.name, ports, start)


def test_every_method_and_its_errors(stores):
    same = stores.same
    assert same("get a missing key", in_vain(lambda s: s.get("never"))) == "DistStoreError"
    assert same("wait in vain", lambda s: s.wait(["never"], SHORT)) == "DistStoreError"
    assert same("wait in vain by the store's timeout", in_vain(lambda s: s.wait(["never"]))) == "DistStoreError"
    same("wait for nothing", lambda s: s.wait([]))
    assert same("check nothing", lambda s: s.check([])) is True
    same("set", lambda s: s.set("k", "v"))
    assert same("get", lambda s: s.get("k")) == b"v"
    same("set bytes", lambda s: s.set("k", bytes(range(256)).decode("latin-1")))
    same("get again", lambda s: s.get("k"))
    assert [same("add", lambda s: s.add("n", 5)), same("add less", lambda s: s.add("n", -7))] == [5, -2]
    assert same("a number is text", lambda s: s.get("n")) == b"-2"
    same("a number set", lambda s: s.set("m", "40"))
    assert same("and added to", lambda s: s.add("m", 2)) == 42
    assert same("compare with nothing", lambda s: s.compare_set("c", "", "first")) == b"first"
    assert same("compare badly", lambda s: s.compare_set("c", "other", "x")) == b"first"
    assert same("compare well", lambda s: s.compare_set("c", "first", "second")) == b"second"
    assert same("compare where nothing is", lambda s: s.compare_set("d", "other", "x")) == b"other"
    assert same("nothing was made", lambda s: s.check(["d"])) is False
    same("append", lambda s: s.append("a", "x"))
    same("append more", lambda s: s.append("a", "yz"))
    assert same("appended", lambda s: s.get("a")) == b"xyz"
    same("set many", lambda s: s.multi_set(["m1", "m2"], ["1", "2"]))
    assert same("get many", lambda s: s.multi_get(["m1", "m2", "a"])) == [b"1", b"2", b"xyz"]
    assert same("get many in vain", in_vain(lambda s: s.multi_get(["m1", "never"]))) == "DistStoreError"
    assert same("delete", lambda s: s.delete_key("m1")) is True
    assert same("delete again", lambda s: s.delete_key("m1")) is False
    same("list", lambda s: sorted(key for key in s.list_keys() if not key.startswith("init")))


def test_barriers(stores):
    def passes(size):
        return stores.same(f"barrier of {size}", lambda s: s.barrier("b", size, LONG if size == 1 else SHORT)) is None

    assert [passes(1), passes(1), passes(4)] == [True, True, False]
    assert [stores.same("delete", lambda s: s.delete_key("b")) for _ in range(2)] == [True, False]
    assert not passes(2)


def test_queues(stores):
    same = stores.same
    assert same("length of none", lambda s: s.queue_len("q")) == 0
    assert same("pop of none", lambda s: s.queue_pop("q", False)) == "QueueEmptyError"
    assert same("pop in vain", in_vain(lambda s: s.queue_pop("q"))) == "DistStoreError"
    for value in ("1", "2", "3"):
        same("push", lambda s, value=value: s.queue_push("q", value))
    assert same("length", lambda s: s.queue_len("q")) == 3
    assert same("a queue exists", lambda s: s.wait(["q"], LONG)) is None
    assert [same("pop", lambda s: s.queue_pop("q")) for _ in range(3)] == [b"1", b"2", b"3"]
    assert same("none is left", lambda s: s.queue_pop("q", False)) == "QueueEmptyError"
    assert same("it is gone", lambda s: s.wait(["q"], SHORT)) == "DistStoreError"


def test_one_item_wakes_one_of_the_clients_that_wait(shared_cluster, ports, start):
    """TCPStore does so too, but there a client that asks at that moment may take the item first."""
    import torch.distributed as dist

    start_proxy(start, shared_cluster.endpoints, "waking", port := ports.take())
    store, *clients = [tcp_store(port) for _ in range(9)]
    with pytest.raises(dist.DistStoreError):
        in_vain(lambda s: s.queue_pop("q"))(clients[0])  # it leaves its place to others
    values = [b"%d" % number for number in range(len(clients))]
    with ThreadPoolExecutor(len(clients)) as pool:
        popped = [pool.submit(client.queue_pop, "q") for client in clients]
        for count, value in enumerate(values, 1):
            store.queue_push("q", value.decode())
            wait_until(lambda count=count: sum(pop.done() for pop in popped) >= count, f"{count} clients to wake")
        assert sorted(pop.result() for pop in popped) == values
    assert store.queue_len("q") == 0


@pytest.mark.parametrize("name", ["TCPStore", "proxy"])
def test_a_key_that_is_deleted_between_wait_and_get_is_empty(stores, name):
    """torch's clients send the two in separate requests, and the second one has no timeout."""
    text = struct.pack("<Q", 5) + b"/gone"
    store = stores.all[name]
    with socket.create_connection(("127.0.0.1", stores.ports[name]), timeout=60) as connection:
        connection.sendall(bytes((VALIDATE,)) + struct.pack("<I", VALIDATION_MAGIC))
        store.set("gone", "x")
        connection.sendall(bytes((WAIT,)) + struct.pack("<Q", 1) + text)
        assert connection.recv(1) == b"\0"
        assert store.delete_key("gone")
        connection.sendall(bytes((GET,)) + text)
        assert connection.recv(8, socket.MSG_WAITALL) == bytes(8)
        connection.sendall(bytes((MULTI_GET,)) + struct.pack("<Q", 2) + text * 2)
        assert connection.recv(16, socket.MSG_WAITALL) == bytes(16)


def test_a_program_that_just_ends(shared_cluster, start):
    """Nothing is closed, and a thread waits in the store: it ends well, and at once."""
    program = start(*script("leaving.py", shared_cluster.endpoints, "leaving"))
    wait_until(lambda: output_of(program) or program.poll() is not None, "it to import torch", deadline_s=120)
    assert finish(program, 60) == "ends\n"


@pytest.mark.long
def test_groups_and_agents_that_have_ended_leave_nothing(shared_cluster, start):
    said = finish(start(*script("trials.py", shared_cluster.endpoints, "trials"), TP_SOCKET_IFNAME="lo"))
    assert "the round has ended: its process group was destroyed" in said


@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.long)])
def test_workers_of_a_data_loader_use_the_store(shared_cluster, start, method):
    assert finish(start(*script("loader.py", shared_cluster.endpoints, f"loader-{method}", method))).endswith(
        "loaded\n"
    )


def test_prefixes_and_clones(stores):
    import torch.distributed as dist

    same = stores.same
    same("set below", lambda s: dist.PrefixStore("A", dist.PrefixStore("B", s)).set("k", "v"))
    assert same("prefixes join", lambda s: s.get("B/A/k")) == b"v"
    assert same("get below", lambda s: dist.PrefixStore("B", s).get("A/k")) == b"v"
    assert same("add below", lambda s: dist.PrefixStore("B", s).add("n", 1)) == 1
    same("push", lambda s: s.queue_push("B/q", "1"))
    for call in (lambda s: s.queue_len("q"), lambda s: s.queue_pop("q"), lambda s: sorted(s.list_keys())):
        answers = stores.ask(lambda s, call=call: call(dist.PrefixStore("B", s)))
        assert answers["RaftKVStore"] == "NotImplementedError", "torch passes it on to its own stores only"
        assert answers["proxy"] == answers["TCPStore"] != "NotImplementedError"
    same("compare below", lambda s: dist.PrefixStore("B", s).compare_set("c", "", "x"))
    assert same("a clone sees it", lambda s: s.clone().get("B/c")) == b"x"
    copy = stores.own.clone()
    assert copy.timeout == LONG


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))])
def test_random_calls(stores, seed):
    draw = random.Random(seed)
    keys = ["a", "b", "c"]
    values = ["", "1", "7", "x"]

    def one() -> tuple[str, Callable[[Any], Any]]:
        key, value, other = draw.choice(keys), draw.choice(values), draw.choice(values)
        number = draw.randint(-3, 3)
        return draw.choice(
            [
                (f"set {key}", lambda s: s.set(key, value)),
                (f"compare_set {key} {other!r} {value!r}", lambda s: s.compare_set(key, other, value)),
                (f"append {key}", lambda s: s.append(key, value)),
                (f"delete {key}", lambda s: s.delete_key(key)),
                (f"check {key}", lambda s: s.check([key])),
                (f"add {key}n", lambda s: s.add(key + "n", number)),
                (f"push {key}q", lambda s: s.queue_push(key + "q", value)),
                (f"pop {key}q", lambda s: s.queue_pop(key + "q", False)),
                (f"len {key}q", lambda s: s.queue_len(key + "q")),
                (f"get {key}", lambda s: s.get(key) if s.check([key]) else None),
            ]
        )

    for step in range(120):
        what, call = one()
        stores.same(f"seed {seed}, step {step}: {what}", call)
