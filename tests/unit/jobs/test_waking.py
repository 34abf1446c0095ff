"""What an idle worker asks the cluster between a submit and the start of the job."""

import asyncio

import pytest

from raftkv.client.recipes.base.paging import ranges_of, read_since
from raftkv.client.sansio.txn import Get
from raftkv.jobs.model.options import NewJob
from raftkv.wire.commands import READ_TXN, SERIALIZABLE, TXN
from tests.support.cluster_steps import settle


@pytest.fixture
def sent(monkeypatch, kv):
    commands, bind = [], kv._kv_engine.bind

    async def send(command, *rest):
        commands.append((command[0], command[1] if command[0] == READ_TXN else 0))
        return await bind()(command, *rest)

    monkeypatch.setattr(kv._kv_engine, "bind", lambda: send)
    return commands


@pytest.mark.parametrize(("is_etcd", "priorities", "reads"), [(False, [0], 1), (True, [0], 2), (False, [0, 1], 2)])
async def test_a_woken_worker_reads_from_one_member_and_claims(memory_cluster, kv, sent, is_etcd, priorities, reads):
    kv._kv_engine.cluster_view.was_greeted = not is_etcd
    claiming = asyncio.create_task(kv.jobs("jobs").claim())
    await settle()
    sent.clear()
    new = [NewJob("x", job_id=f"j{priority}", priority=priority) for priority in priorities]
    await memory_cluster.connect().jobs("jobs").submit_all(new)
    assert (await claiming).id == new[-1].job_id
    assert sent[: sent.index((TXN, 0))].count((READ_TXN, SERIALIZABLE)) == reads


@pytest.mark.parametrize(("lag", "flags"), [(0, [SERIALIZABLE]), (1, [SERIALIZABLE, 0])])
async def test_the_answer_of_a_member_that_lags_is_not_used(kv, sent, lag, flags):
    await kv.put("a", "x")
    stored = await kv.get_kv("a")
    sent.clear()
    done = await read_since(kv, kv.txn().then(Get("a")), stored.mod_revision + lag)
    assert (ranges_of(done)[0].kvs, sent) == ([stored], [(READ_TXN, flag) for flag in flags])
