"""The host and process number, as the default text of a holder in a queue."""

import os
import socket

import pytest

from raftkv import AsyncDoubleBarrier, AsyncElection, AsyncLock, AsyncSemaphore

PROCESS = f"{socket.gethostname()}:{os.getpid()}".encode()


async def test_a_lock(kv):
    async with AsyncLock(kv, "l", shared=True), AsyncLock(kv, "l", shared=True, owner="ci") as lock:
        assert [holder.owner for holder in await lock.queue()] == [PROCESS, b"ci"]


async def test_a_semaphore(kv):
    async with AsyncSemaphore(kv, "s", 2), AsyncSemaphore(kv, "s", 2, owner="ci") as share:
        assert {holder.owner for holder in (await share.status()).held} == {PROCESS.decode(), "ci"}


@pytest.mark.parametrize(
    ("values", "proclaimed"), [((), PROCESS), (("a:1",), b"a:1"), (("",), b"")], ids=["default", "given", "empty"]
)
async def test_a_leader(kv, values, proclaimed):
    election = AsyncElection(kv, "e")
    await election.campaign(*values)
    assert (await election.leader()).value == proclaimed


async def test_a_participant_of_a_double_barrier(kv):
    async with AsyncDoubleBarrier(kv, "b", 1):
        assert [entry.value for entry in await kv.get_prefix("b/m/")] == [PROCESS]


async def test_a_forked_child_has_its_own_name(kv, monkeypatch):
    shared = AsyncLock(kv, "l")
    monkeypatch.setattr(os, "getpid", lambda: 7)
    async with shared as lock:
        (holder,) = await lock.queue()
        assert holder.owner == socket.gethostname().encode() + b":7"
