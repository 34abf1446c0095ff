"""Clients whose endpoints name only the old members, while the cluster moves to new machines."""

import asyncio
import contextlib
import time

import pytest

import raftkv
from raftkv.client.sansio.member_contact import FIRST_PING_S
from tests.support.relay import Relay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

OLD = ["n1", "n2", "n3"]
NEW = ["n4", "n5", "n6"]
SHORT_TTL_S = 6.0
DAY_S = 86_400.0
DEADLINE_S = 60.0


def add_learner(cluster, name):
    node = cluster.add_node(name, join=cluster.nodes[0].client_endpoint)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        kv.member_add(name, node.peer_endpoint, learner=True)
    node.start()
    node.wait_ready()


def replace(cluster, old, new):
    for name in new:
        add_learner(cluster, name)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        kv.member_change(promote=new, remove=old)
    for node in [cluster[name] for name in old]:
        assert node.daemon.wait_exit(DEADLINE_S) == 0
        cluster.nodes.remove(node)


def all_at_once(cluster):
    replace(cluster, OLD, NEW)


def one_by_one(cluster):
    old = [*cluster.followers(), cluster.leader()]
    for node, name in zip(old, NEW, strict=True):
        replace(cluster, [node.name], [name])


@pytest.mark.parametrize("move", [all_at_once, pytest.param(one_by_one, marks=pytest.mark.long)])
async def test_quiet_clients_follow_the_cluster(real_cluster, move):
    endpoints = real_cluster.endpoints
    aliases = endpoints.replace("127.0.0.1", "localhost")
    async with contextlib.AsyncExitStack() as stack:

        def blocking(endpoints=endpoints):
            return stack.enter_context(raftkv.Client(endpoints, timeout=DEADLINE_S))

        async def asynchronous(**options):
            return await stack.enter_async_context(raftkv.connect(endpoints, timeout=DEADLINE_S, **options))

        short = [
            blocking().lock("short-1", ttl=SHORT_TTL_S),
            blocking(aliases).lock("short-2", ttl=SHORT_TTL_S),
            (await asynchronous()).lock("short-3", ttl=SHORT_TTL_S),
        ]
        # The connection with which this client takes its lock is closed before the move.
        forgetful = await asynchronous(connection_lifetime=1.0)
        long = [blocking().lock("long-1", ttl=DAY_S), forgetful.lock("long-2", ttl=DAY_S)]
        for lock in (short[0], short[1], long[0]):
            stack.enter_context(lock)
        for lock in (short[2], long[1]):
            await stack.enter_async_context(lock)
        idle = blocking()
        idle.put("idle", "before")
        idle_async = await asynchronous()
        await idle_async.put("idle-async", "before")
        await asyncio.sleep(FIRST_PING_S)

        move(real_cluster)

        ends_at = time.monotonic() + SHORT_TTL_S
        for lock in short:
            wait_until(
                lambda lock=lock: lock.lost.is_set() or time.monotonic() + lock.valid_for > ends_at,
                "a renewal at a new member",
                deadline_s=DEADLINE_S,
            )
        assert not any(lock.lost.is_set() for lock in short + long)
        assert idle.get("idle") == await idle_async.get("idle-async") == b"before"
        assert await forgetful.get("idle") == b"before"
    with raftkv.Client(real_cluster.endpoints) as kv:
        assert kv.range(prefix="long-", count_only=True).count == 0, "the releases have reached the new members"


@pytest.mark.long
def test_a_client_behind_a_tunnel_stays_there_when_a_member_is_added(real_cluster):
    with Relay(real_cluster.leader().client_endpoint) as tunnel, raftkv.Client(tunnel.address) as kv:
        kv.put("key", "value")
        add_learner(real_cluster, "n4")
        view = kv._kv_engine.cluster_view
        added = real_cluster["n4"].client_endpoint
        wait_until(lambda: kv.get("key") and view.has_member_at(added), "the notice", deadline_s=DEADLINE_S)
        assert view.candidates(time.monotonic()) == [tunnel.address]
