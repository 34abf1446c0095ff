"""The store commits although the durable log always lags behind the applied entries, and is never ahead of it."""

import asyncio

import pytest

from raftkv.wire.commands import OK
from tests.unit.server.storage_rig import Rig
from tests.unit.server.store.entries import entry_of
from tests.unit.server.store.stores import delete, put


@pytest.fixture
async def rig(tmp_path):
    rig = Rig(tmp_path)
    yield rig
    await rig.close()
    assert not rig.failed


async def committed_index(rig):
    async with asyncio.timeout(20):
        while rig.storage.is_committing:
            await asyncio.sleep(0.001)
    return rig.storage.durable_applied_index


@pytest.mark.parametrize("lag", [0, 1, 4])
async def test_commits_follow_the_log_under_steady_writes(rig, lag):
    for index in range(1, 16):
        rig.apply(put(b"key"))
        durable_index = max(0, index - lag)
        rig.storage.commit_soon(durable_index)
        assert durable_index - lag <= await committed_index(rig) <= durable_index


async def test_a_commit_does_not_need_a_tick_between_two_large_entries(rig):
    store = rig.storage.store
    rig.apply(*(put(b"%d/%d" % (number % 2, number)) for number in range(1200)))
    for start, end in (b"0", b"1"), (b"1", b"2"):
        entry = entry_of(store, [delete(start, end)])
        while store.apply_step(entry) is None:
            rig.storage.commit_if_due(entry.index)
    assert await committed_index(rig) == 2


@pytest.mark.parametrize("durable_index", [0, 1, 2])
async def test_a_shutdown_commits_what_the_log_has(tmp_path, durable_index):
    rig = Rig(tmp_path)
    rig.apply(put(b"first"))
    rig.storage.commit_soon(0)
    rig.apply(put(b"second"))
    await rig.storage.close(durable_index)
    rig.directory.close()
    restarted = Rig(tmp_path)
    assert restarted.storage.store.applied_index == durable_index
    await restarted.close()


async def test_a_defragmentation_overtakes_a_commit_that_waits_for_the_log(rig):
    rig.apply(put(b"first"))
    await rig.commit()
    rig.journal_durable = False
    rig.apply(put(b"second"))
    rig.storage.commit_soon(1)
    rig.apply(put(b"third"))
    before = rig.state()
    assert (await rig.run())[0] == OK
    assert await committed_index(rig) == 1
    await rig.commit()
    assert rig.state() == before
