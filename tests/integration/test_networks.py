"""Both clients on real sockets, behind a balancer and over slow links. The simulator has many more networks."""

import asyncio
import socket
from contextlib import ExitStack

import pytest

import raftkv
from raftkv_jepsen.machines.cluster import Cluster
from tests.support.relay import Relay
from tests.support.waiting import wait_until

ROUND_TRIP_S = 0.6
BYTES_PER_S = 125_000


@pytest.fixture(scope="module")
def hidden():
    """Three members whose advertised addresses accept connections, and never answer."""
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster())
        for node in cluster.nodes:
            silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            node.flags["advertise"] = f"127.0.0.1:{silent.getsockname()[1]}"
        yield cluster.start()


def tunnel(cluster, **link):
    return Relay(cluster.followers()[0].client_endpoint, **link)


def test_writes_succeed_after_a_watch_has_met_the_leader_behind_a_balancer(hidden):
    targets = [node.client_endpoint for node in (hidden.followers()[0], hidden.leader())]
    # With this attempt timeout, a call that waited for an advertised address would outlast the test.
    with Relay(*targets) as balancer, raftkv.Client(balancer.address, timeout=9999, attempt_timeout=9999) as kv:
        kv.increment("balanced")
        with kv.watch("balanced") as watch:
            assert [kv.increment("balanced") for _ in range(3)] == [2, 3, 4]
            assert [watch.poll(60).text for _ in range(3)] == ["2", "3", "4"]


def test_a_far_client_holds_a_lock_watches_and_frees_the_lock_when_it_closes(hidden):
    with tunnel(hidden, round_trip_s=ROUND_TRIP_S) as link, raftkv.Client(hidden.endpoints, timeout=60) as near:
        with raftkv.Client(link.address, timeout=60) as kv, kv.watch("far") as watch:
            lock = kv.lock("far-lock", ttl=600)
            lock.acquire()
            kv.put("far", "1")
            assert watch.poll(60).text == "1"
        wait_until(lambda: not near.range(prefix="far-lock").kvs, "the lock to be free", deadline_s=60)


@pytest.mark.parametrize(("scheme", "attempt_s"), [("", None), ("etcd://", 10)])
async def test_a_far_asyncio_client_writes_and_watches(hidden, scheme, attempt_s):
    with tunnel(hidden, round_trip_s=ROUND_TRIP_S) as link:
        async with (
            raftkv.connect(scheme + link.address, timeout=60, attempt_timeout=attempt_s) as kv,
            kv.watch("far-async") as watch,
        ):
            await kv.put("far-async", scheme)
            assert (await asyncio.wait_for(anext(aiter(watch)), 60)).text == scheme


@pytest.mark.long
@pytest.mark.parametrize("is_blocking", [True, False])
async def test_a_transfer_that_outlasts_an_attempt_is_made_once(hidden, is_blocking):
    value = bytes(5 * BYTES_PER_S)
    with tunnel(hidden, bytes_per_s=BYTES_PER_S) as link:
        if is_blocking:
            with raftkv.Client(link.address, timeout=60, attempt_timeout=4) as kv:
                kv.put("large", value)
        else:
            async with raftkv.connect(link.address, timeout=60, attempt_timeout=4) as kv:
                await kv.put("large", value)
    assert len(value) < link.sent_bytes < 2 * len(value)


def test_a_client_with_one_endpoint_under_another_name_outlives_it(healthy):
    with ExitStack() as way_in:
        link = way_in.enter_context(tunnel(healthy))
        with raftkv.Client(link.address, timeout=60) as kv:
            assert kv.increment("aliased") == 1
            way_in.close()
            assert kv.increment("aliased") == 2
