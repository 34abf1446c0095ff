"""Participants of a round whose lease could not be renewed in time."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.errors import LockLost
from raftkv.rendezvous.round import Round


class Leases:
    """A cluster with one round, in which each lease can be lost."""

    def __init__(self):
        self.token = 5
        self.renewed = []

    async def get_kv(self, key, **_options):
        await asyncio.sleep(0)
        return SimpleNamespace(create_revision=self.token) if key.endswith(b"/life") else None

    def lease(self, _ttl, shared_id):
        return Lease(self, shared_id)

    def guarded(self, _name, token):
        return token


class Lease:
    def __init__(self, cluster, shared_id):
        self.cluster, self.id, self.lost = cluster, shared_id, asyncio.Event()

    async def __aenter__(self):
        await asyncio.sleep(0)
        self.cluster.renewed.append(self)
        return self

    def _end_with_client(self):
        pass

    async def _end(self, *_):
        self.cluster.renewed.remove(self)


async def test_a_participant_goes_on_in_a_round_that_has_outlived_its_outage():
    cluster = Leases()
    round_ = Round(cluster, "run", 0, 30.0)
    first = await round_.incarnation()
    for _ in range(2):
        cluster.renewed[0].lost.set()
        cluster.renewed.clear()
        again = await asyncio.gather(*(round_.incarnation() for _ in range(3)))
        assert [one.token for one in again] == [first.token] * 3
        assert cluster.renewed == [again[0].lease.kept], "several that find out at once renew one lease"
    cluster.renewed[0].lost.set()
    cluster.renewed.clear()
    cluster.token = 9  # the round has ended, and started again
    with pytest.raises(LockLost):
        await round_.incarnation()
    assert not cluster.renewed
