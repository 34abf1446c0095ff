"""A closed client of etcd raises ClientClosed, not the errors of gRPC, and a client without a member says so."""

import asyncio
import subprocess
import sys

import pytest

import raftkv
from raftkv.client.etcd.aio_engine import AsyncEtcdEngine
from raftkv.client.sansio import requests
from raftkv.client.sansio.retry import READ
from raftkv.errors import ClientClosed, InvalidRequest, RaftKVError, Unreachable
from tests.support.forked import in_child


@pytest.mark.slow
async def test_a_call_on_a_closed_channel_ends_with_client_closed(closed_address: str) -> None:
    """The client is closed between two attempts of a call."""
    kv = raftkv.connect(f"etcd://{closed_address}", timeout=0.5)
    assert isinstance(kv._kv_engine, AsyncEtcdEngine)
    with pytest.raises(RaftKVError):
        await kv.get("k")  # there is a channel
    begun = kv._kv_engine.bind()(requests.get(b"k"), READ, 5.0)
    await kv.close()
    with pytest.raises(ClientClosed):
        await begun


@pytest.mark.slow
def test_the_blocking_client_says_that_no_member_answers(closed_address):
    with raftkv.Client(f"etcd://{closed_address}", timeout=2.0) as kv, pytest.raises(Unreachable):
        kv.get("k")


def fork_a_blocking_client(closed_address):
    """gRPC's threads stay in the parent, so a call would hang. Closing the client ends nothing of the parent's."""
    kv = raftkv.Client(f"etcd://{closed_address}", timeout=2.0)
    with pytest.raises(Unreachable):
        kv.put("k", "v")

    def use():
        for call in (lambda: kv.put("k", "v"), kv.lease(5).__enter__, kv.watch("k").started):
            with pytest.raises(InvalidRequest, match="make a client in this process"):
                call()
        kv.close()

    in_child(use)
    with pytest.raises(Unreachable):
        kv.put("k", "v")
    kv.close()


def fork_an_asyncio_client(closed_address):
    async def open_client():
        kv = raftkv.connect(f"etcd://{closed_address}", timeout=2.0)
        with pytest.raises(Unreachable):
            await kv.get("k")
        return kv

    loop = asyncio.new_event_loop()
    kv = loop.run_until_complete(open_client())

    def use():
        with pytest.raises(InvalidRequest, match="make a client in this process"):
            loop.run_until_complete(kv.get("k"))

    in_child(use)
    loop.run_until_complete(kv.close())
    loop.close()


@pytest.mark.slow
@pytest.mark.parametrize("story", [fork_a_blocking_client, fork_an_asyncio_client])
def test_a_forked_child_is_told_to_make_a_client_of_its_own(closed_address, project, story):
    """In a new process: gRPC skips its own preparation of a fork while threads of earlier tests are still in it."""
    code = f"from {__name__} import {story.__name__} as story; story({closed_address!r})"
    done = subprocess.run([sys.executable, "-c", code], cwd=project, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
