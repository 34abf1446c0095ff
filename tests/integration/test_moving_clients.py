"""Clients whose endpoints name only the old members, while the cluster moves to new machines."""

import asyncio
import contextlib
import multiprocessing
import os
import pickle
import sys
import time

import pytest

import raftkv
from raftkv.client.sansio.member_contact import FIRST_PING_S
from raftkv_jepsen.machines.process import Process, raftkv_environment
from tests.support import instant_slurm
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


@pytest.fixture
def run(tmp_path):
    """Starts a verb with these endpoints, and with a Slurm that runs each batch job at once."""
    instant_slurm.install(tmp_path / "slurm")
    started = []

    def start(endpoints, *words):
        path = f"{tmp_path / 'slurm'}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        variables = {"RAFTKV_ENDPOINTS": endpoints, "PATH": path, "XDG_STATE_HOME": str(tmp_path / "state")}
        log = tmp_path / f"log{len(started)}"
        started.append(Process(["raftkv", *map(str, words)], log, environment=raftkv_environment(variables)))
        return started[-1]

    yield start
    for process in started:
        process.kill()
    instant_slurm.kill_all(tmp_path / "slurm")


def outcomes(kv, queues, name):
    """Runs a job that calls raftkv in each queue, with a single attempt."""
    for queue in queues:
        kv.jobs(queue).submit(f'raftkv put {queue}-{name} "$RAFTKV_ENDPOINTS"', job_id=name, attempts=1)
    return {queue: kv.jobs(queue).wait(name, timeout=DEADLINE_S).state for queue in queues}


def put_in_child(kv, key):
    kv.put(key, "after")


@pytest.mark.long
def test_what_a_client_starts_follows_the_cluster(real_cluster, run, tmp_path):
    endpoints = real_cluster.endpoints
    aliases = endpoints.replace("127.0.0.1", "localhost")
    (tmp_path / "header.sh").write_text("#!/bin/bash\n")
    run(endpoints, "job", "work", "--queue", "work", "--name", "a", "--logs", tmp_path / "logs")
    run(aliases, "job", "work", "--queue", "aliases", "--name", "b", "--logs", tmp_path / "logs")
    run(endpoints, "job", "dispatch", "slurm", tmp_path / "header.sh", "--queue", "slurm", "--interval", "0.5")
    succeeded = dict.fromkeys(["work", "aliases", "slurm"], "succeeded")
    with contextlib.ExitStack() as stack:
        kv, starts_later = (stack.enter_context(raftkv.Client(endpoints, timeout=DEADLINE_S)) for _ in range(2))
        stack.enter_context(starts_later.lock("held"))
        quiet, quiet_parent = (stack.enter_context(raftkv.Client(endpoints, timeout=DEADLINE_S)) for _ in range(2))
        for client in (quiet, quiet_parent):
            client.put("quiet", "before")
        lock = stack.enter_context(kv.lock("merge"))
        waiter = run(endpoints, "lock", "merge", "--", "raftkv", "put", "under-lock", "after")
        wait_until(lambda: len(lock.queue()) == 2, "the waiter", deadline_s=DEADLINE_S)
        kv.start(lambda kv: kv.put("started", "before")).result()
        assert outcomes(kv, succeeded, "before") == succeeded
        assert [kv.get(f"{queue}-before").decode() for queue in succeeded] == [endpoints, aliases, endpoints]

        all_at_once(real_cluster)

        assert outcomes(kv, succeeded, "after") == succeeded
        for client in (kv, starts_later, quiet):
            client.start(lambda kv: kv.put("started", "after")).result()
        child = multiprocessing.get_context("spawn").Process(target=put_in_child, args=(quiet_parent, "spawned"))
        child.start()
        child.join(DEADLINE_S)
        with pickle.loads(pickle.dumps(kv)) as copy, pickle.loads(pickle.dumps(copy)) as copy_of_copy:
            assert copy_of_copy.get("spawned") == b"after"
            assert copy.endpoints == kv.endpoints == tuple(endpoints.split(","))
        lock.release()
        assert waiter.wait_exit(DEADLINE_S) == 0
        assert kv.get("under-lock") == b"after"
        lock.acquire()


@pytest.mark.long
def test_a_client_behind_a_tunnel_stays_there_when_a_member_is_added(real_cluster):
    with Relay(real_cluster.leader().client_endpoint) as tunnel, raftkv.Client(tunnel.address) as kv:
        kv.put("key", "value")
        add_learner(real_cluster, "n4")
        view = kv._kv_engine.cluster_view
        added = real_cluster["n4"].client_endpoint
        wait_until(lambda: kv.get("key") and view.has_member_at(added), "the notice", deadline_s=DEADLINE_S)
        assert view.candidates(time.monotonic()) == [tunnel.address]
        replace(real_cluster, [real_cluster.followers()[0].name], ["n5"])
        added = real_cluster["n5"].client_endpoint
        wait_until(lambda: kv.get("key") and view.has_member_at(added), "the notice", deadline_s=DEADLINE_S)
        assert view.moved_endpoints() == ()
