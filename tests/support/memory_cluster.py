"""The cluster in memory of raftkv.testing. What recipes draw on it is the same each time."""

import asyncio
import os
from random import Random

import pytest

from raftkv.client.recipes.base import claim_watch
from raftkv.common.limits import MIB, Limits
from raftkv.testing import Cluster, raftkv_cluster  # noqa: F401
from tests.support.virtual_time import use_clock_of


def new_cluster(monkeypatch, chance, **limits):
    """Random bytes come from `chance`. Recipes must work without the leader's upkeep, as they do on etcd."""
    cluster = Cluster(Limits(map_bytes=64 * MIB, **limits), upkeep=False, paced=False)
    cluster.started_at = 1_700_000_000.0
    use_clock_of(cluster, monkeypatch)
    monkeypatch.setattr(os, "urandom", chance.randbytes)
    monkeypatch.setattr(claim_watch, "WATCHED_AFTER_S", 1e9)  # of the event loop's time, which is another one
    return cluster


@pytest.fixture
def memory_cluster(monkeypatch):
    return new_cluster(monkeypatch, Random(1))


@pytest.fixture
def jobs(kv):
    return kv.jobs("jobs", worker="w")


async def queued(recipe, call):
    """Start a call, and return its task once it is in the queue of this lock or pool."""
    before, task = len(await recipe.queue()), asyncio.ensure_future(call)
    while len(await recipe.queue()) == before:
        assert not task.done(), task.result()
    return task


def lose_lease(kv, *, has_ended=True):
    """The client finds its newest lease lost. If it has not ended, the cluster still has its keys."""
    lease = kv._kv_engine._dispatcher.newest_lease
    lease.lose()
    if has_ended:
        kv._engine_factory.cluster.end_lease(lease.lease_id)


async def kept_leases(kv):
    """The leases that are kept alive. Idle ones expire."""
    kv._engine_factory.cluster.advance(60)
    return await kv.leases()
