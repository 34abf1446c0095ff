"""The torchrun backend without torchrun: handlers in threads, as the agents of several hosts would use them."""

import os
import pickle
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest

import raftkv
from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.client.recipes.rendezvous.runs import close_run, show_run
from raftkv.errors import NoQuorum
from raftkv_jepsen.machines.waiting import wait_until


@pytest.fixture
def agent(shared_cluster, request, monkeypatch):
    """Makes the handler of a host, whose address is 127.0.0.NUMBER. Its run has the name of the test."""
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    from raftkv.torch.elastic import create

    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")  # handlers set it for a moment, each in its process
    handlers = []

    def make(number, nodes=(1, 3), endpoints=shared_cluster.endpoints, **config):
        config = {"last_call_timeout": 1, "ttl": 5, **config}
        address = f"127.0.0.{number}"
        parameters = RendezvousParameters("raftkv", endpoints, request.node.name, *nodes, local_addr=address, **config)
        handlers.append(create(parameters))
        return handlers[-1]

    yield make
    for handler in handlers:
        handler.shutdown()


def meet(*handlers):
    """The ranks that they get in the next round."""
    with ThreadPoolExecutor(len(handlers)) as pool:
        return [info.rank for info in pool.map(lambda handler: handler.next_rendezvous(), handlers)]


def set_last_call(seconds, *handlers):
    """How long a round waits for more nodes than it needs. It begins at once when no place is free.

    A waiting node looks for a new round once a second. With a last call of one second it may come too late.
    """
    for handler in handlers:
        handler._inner.settings.timeout._set_timeouts(last_call=timedelta(seconds=seconds))


@pytest.fixture
def lines(caplog, monkeypatch):
    """The lines of the agents' logs since the last call, without process ids."""
    monkeypatch.setattr("torch.distributed.elastic.rendezvous.dynamic_rendezvous.logger.disabled", True)

    def take():
        found = {record.getMessage().replace(f" (pid {os.getpid()})", "") for record in caplog.records}
        caplog.clear()
        return sorted(found)

    return take


def test_each_round_has_a_line_that_says_why_it_began(agent, lines, request):
    name = request.node.name
    first, second = agent(2, (1, 2)), agent(3, (1, 2))
    assert meet(first) == [0]
    assert lines() == [
        f"run {name!r}, round 1: this node is rank 0 (nodes: 1); joined: 127.0.0.2; left: none; cause: the run started"
    ]
    set_last_call(60, first, second)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(meet, second)
        wait_until(first.num_nodes_waiting, "a node that waits")
        assert meet(first) + joining.result(60) == [0, 1]
    assert {line.partition("; ")[2] for line in lines()} == {"joined: 127.0.0.3; left: none; cause: nodes joined"}
    second.num_nodes_waiting()
    assert meet(second, first) == [1, 0]
    (said,) = {line.partition("; ")[2] for line in lines()}
    assert said.startswith("joined: none; left: none; cause: workers failed on 127.0.0."), said

    def has_left():
        """It gives up after five seconds and says so."""
        first.leave()
        return not lines()

    wait_until(has_left, "the first node to leave", deadline_s=60)
    set_last_call(1, second)
    assert meet(second) == [0]
    assert lines() == [
        f"run {name!r}, round 4: this node is rank 0 (nodes: 1); joined: none; left: 127.0.0.2; cause: "
        "nodes left or failed"
    ]


def test_agents_are_told_who_has_closed_the_run(agent, shared_cluster, request):
    """One whose workers run, and one that waits for a place. The next run under this id is not closed."""
    from torch.distributed.elastic.rendezvous import RendezvousClosedError

    busy = agent(2, (1, 1))
    meet(busy)
    with raftkv.Client(shared_cluster.endpoints) as kv, ThreadPoolExecutor(1) as pool:

        def states():
            (shown,) = run(show_run(blocking(kv), request.node.name))
            assert (shown.state, shown.round) == ("running", 1)
            return [one.state for one in shown.participants]

        assert states() == ["present"]
        waiting = pool.submit(meet, agent(3, (1, 1), spares=1))
        wait_until(lambda: "spare" in states(), "a spare")
        assert run(close_run(blocking(kv), request.node.name, "closed by ann: no GPU"))
        following = agent(4, (1, 1))
        assert meet(following) == [0]
        with pytest.raises(RendezvousClosedError, match="closed by ann: no GPU"):
            waiting.result(60)
        wait_until(lambda: busy.is_closed(), "torch to read the state again")
        with pytest.raises(RendezvousClosedError, match="closed by ann: no GPU"):
            busy.num_nodes_waiting()
        assert following.num_nodes_waiting() == 0


def test_a_run_survives_an_outage_of_the_cluster(agent, shared_cluster, request, monkeypatch):
    """It lasts longer than the silence after which torch gives a node up. Then a third node joins the two."""
    pair = [agent(2, (2, 3), **OFTEN), agent(3, (2, 3), **OFTEN)]
    meet(*pair)

    def fail(*arguments, **options):
        raise NoQuorum("no majority")

    with monkeypatch.context() as outage:
        for one in pair:
            outage.setattr(one._backend._client, "range", fail)
            outage.setattr(one._backend._client, "txn", fail)
        ends_at = time.monotonic() + 5
        wait_until(lambda: not any(one.num_nodes_waiting() for one in pair) and time.monotonic() > ends_at, "the end")
    with raftkv.Client(shared_cluster.endpoints) as kv:
        key = f"rdzv-state/{request.node.name}"
        heartbeats = kv.get_kv(key).version
        wait_until(lambda: kv.get_kv(key).version > heartbeats + 8, "heartbeats for longer than torch bears silence")
        (shown,) = run(show_run(blocking(kv), request.node.name))
    assert [one.state for one in shown.participants] == ["present"] * 2
    third = agent(4, (2, 3), **OFTEN)
    set_last_call(60, *pair, third)
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(meet, third)
        wait_until(pair[0].num_nodes_waiting, "a node that waits")
        assert sorted(meet(*pair) + joining.result(60)) == [0, 1, 2]


class Unreachable:
    """A client whose calls all fail."""

    def __getattr__(self, name):
        def fail(*arguments, **options):
            raise NoQuorum("no member could be reached")

        return fail


OFTEN = {"keep_alive_interval": 1, "keep_alive_max_attempt": 3}


def test_a_node_that_was_cut_off_comes_back_and_does_not_end_the_run(agent):
    """The others go on without it at once, although their ranks did not fail."""
    first, second, third = (agent(number, (2, 3), **OFTEN) for number in (2, 3, 4))
    meet(first, second, third)
    client, third._backend._client = third._backend._client, Unreachable()
    wait_until(first.num_nodes_waiting, "the loss of a node")
    assert sorted(meet(first, second)) == [0, 1]
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(meet, third)  # its ranks have failed, too
        with pytest.raises(TimeoutError):
            joining.result(2)
        third._backend._client = client
        wait_until(first.num_nodes_waiting, "the return of the node")
        set_last_call(60, first, second, third)
        assert sorted(meet(first, second) + joining.result(60)) == [0, 1, 2]
    client, third._backend._client = third._backend._client, Unreachable()
    wait_until(first.num_nodes_waiting, "the loss of a node")
    set_last_call(1, first, second)
    assert sorted(meet(first, second)) == [0, 1]
    third._backend._client = client
    third.shutdown()
    assert sorted(meet(first, second)) == [0, 1]


def test_clocks_that_differ_by_a_minute(agent, monkeypatch):
    """The first round begins `last_call_timeout` after two nodes have come, and no node counts as lost."""
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    from raftkv.torch import local_times

    late_hosts = threading.local()

    class Clock(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) - timedelta(seconds=getattr(late_hosts, "late_s", 0))

    monkeypatch.setattr(dynamic_rendezvous, "datetime", Clock)
    monkeypatch.setattr(local_times, "datetime", Clock)
    hosts = [agent(number, (2, 3), **OFTEN) for number in (2, 3)]

    def join(host, late_s):
        late_hosts.late_s = late_s
        rank = host.next_rendezvous().rank
        ends_at = time.monotonic() + 5
        while time.monotonic() < ends_at:
            assert host.num_nodes_waiting() == 0
            time.sleep(0.1)
        return rank

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(join, hosts, (0, 60))) == [0, 1]


def test_a_node_that_leaves_restarts_the_others_although_their_workers_go_on(agent):
    staying, leaving = agent(2, (2, 2), keep_alive_interval=600), agent(3, (2, 2), keep_alive_interval=600)
    meet(staying, leaving)
    assert staying.num_nodes_waiting() == 0
    leaving.leave()
    wait_until(staying.num_nodes_waiting, "the loss of a node", deadline_s=60)


def test_without_an_endpoint_it_reads_the_variables_of_all_clients(agent, shared_cluster, monkeypatch):
    from torch.distributed.elastic.rendezvous import RendezvousConnectionError

    monkeypatch.setenv("RAFTKV_ENDPOINTS", shared_cluster.endpoints)
    monkeypatch.setenv("RAFTKV_CLUSTER_NAME", "another")
    with pytest.raises(RendezvousConnectionError, match="another"):
        meet(agent(2, (1, 1), endpoints=""))
    monkeypatch.delenv("RAFTKV_CLUSTER_NAME")
    assert meet(agent(2, (1, 1), endpoints="")) == [0]
    monkeypatch.setenv("RAFTKV_USER", "ann:secret")
    assert not agent(3, endpoints="")._shares_address


def test_two_containers_with_one_name_and_one_process_id(agent):
    """Each container counts its processes from 1, and torch's nodes from 0."""
    from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, _NodeDescGenerator

    hosts = []
    for _ in range(2):
        DynamicRendezvousHandler._node_desc_generator = _NodeDescGenerator()
        hosts.append(agent(2, (2, 2)))
    assert sorted(meet(*hosts)) == [0, 1]


def test_an_interrupted_agent_leaves_when_its_thread_starts_another_one(agent):
    """As the cell of a notebook that is run again."""
    with ThreadPoolExecutor(1) as cells:
        assert cells.submit(lambda: agent(2, (1, 1)).next_rendezvous().rank).result(60) == 0
        assert cells.submit(lambda: agent(2, (1, 1)).next_rendezvous().rank).result(60) == 0


def print_something():
    raise AssertionError("the pickle was run")


@pytest.mark.parametrize(
    ("value", "message"), [(b"text", "corrupt"), (pickle.dumps(print_something), "does not write")]
)
def test_a_state_that_torch_has_not_written_is_refused(agent, shared_cluster, request, value, message):
    from torch.distributed.elastic.rendezvous import RendezvousStateError

    with raftkv.Client(shared_cluster.endpoints) as kv:
        kv.put(f"rdzv-state/{request.node.name}", value)
        one = agent(2)
        with pytest.raises(RendezvousStateError, match=message):
            one.next_rendezvous()
        kv.delete(f"rdzv-state/{request.node.name}")


@pytest.mark.parametrize(
    ("scheme", "is_shared"), [("", True), ("etcd://", True), ("https://", False), ("etcds://", False)]
)
def test_other_hosts_get_no_listener_in_front_of_a_cluster_with_tls(shared_cluster, scheme, is_shared):
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    from raftkv.torch.elastic import create

    handler = create(RendezvousParameters("raftkv", scheme + shared_cluster["n1"].client_endpoint, "tls", 2, 2))
    handler.shutdown()
    assert handler._shares_address == is_shared


def test_a_version_of_torch_without_a_private_name(agent, monkeypatch):
    from torch.distributed.elastic.rendezvous import RendezvousStateError, dynamic_rendezvous

    monkeypatch.delattr(dynamic_rendezvous, "_RendezvousExitOp")
    with pytest.raises(RendezvousStateError, match=r"supports torch 2.* has no _RendezvousExitOp"):
        agent(2)


@pytest.mark.parametrize(
    ("address", "resolved", "bound"),
    [
        ("127.0.0.3", ["127.0.0.3"], "127.0.0.3"),
        ("::1", ["::1"], "::1"),
        ("localhost", ["::1", "127.0.0.1"], "127.0.0.1"),
        ("this-host", ["127.0.1.1"], "0.0.0.0"),
        ("translated", ["192.0.2.1"], "0.0.0.0"),
        ("translated", ["2001:db8::1"], "::"),
        ("two-addresses", ["192.0.2.1", "192.0.2.2"], "0.0.0.0"),
        ("unknown", [], "0.0.0.0"),
    ],
)
def test_the_listener_is_bound_to_the_address_that_others_use(monkeypatch, address, resolved, bound):
    from raftkv.torch.elastic import _bind_address

    def resolve(host, port):
        if not resolved:
            raise socket.gaierror("no such name")
        families = [socket.AF_INET6 if ":" in one else socket.AF_INET for one in resolved]
        return [(family, 1, 6, "", (one, port)) for family, one in zip(families, resolved, strict=True)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert _bind_address(address) == bound


@pytest.mark.parametrize("first", ["raftkv.torch.elastic", "raftkv.torch", "torch.distributed.elastic.rendezvous"])
def test_torch_registers_the_backend_whichever_module_is_imported_first(first):
    program = f"""
import {first}, raftkv.torch.elastic, socket
from raftkv.errors import ConfigError
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry, RendezvousParameters
with socket.create_server(("127.0.0.1", 0)) as server:
    endpoint = "127.0.0.1:%d" % server.getsockname()[1]
    wrong = RendezvousParameters("raftkv", endpoint, "run", 1, 1, master="wrong")
    try:
        rendezvous_handler_registry.create_handler(wrong)
    except ConfigError as error:
        print(error)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=100)
    assert done.stdout == "--rdzv-conf: master must be rank0 or loopback, not 'wrong'\n", done.stderr
    assert "circular" not in done.stderr
