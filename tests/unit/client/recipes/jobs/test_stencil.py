"""Jobs without options are written as all others, and only once."""

import pytest

from raftkv.client.recipes.jobs.options import NewJob
from raftkv.client.recipes.jobs.state_index import marked
from raftkv.client.recipes.jobs.stencil import Draft, Stencil
from raftkv.client.recipes.jobs.table import JobTable
from raftkv.client.sansio.txn import Put
from raftkv.wire.commands import TXN

TEXTS = ["", "x", '100% "id": "" "when": 1 %(id)s \\', "ä\n\0\udc80😀"]


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("name", TEXTS)
async def test_a_stencil_writes_what_the_table_would(kv, name, text):
    table = JobTable(kv, b"100%/")
    stencil, draft = Stencil(table, who=name, user=name), Draft("00ff", text, 7, 1700000000.25)
    job = stencil.job(draft)
    expected = [Put(table.job_key(job.id), marked(job.pack())), *table.index(None, job, {})]
    assert [put.command for put in stencil.puts(draft)] == [put.command for put in expected]


@pytest.mark.parametrize("count", [1, 2, 300])
async def test_a_request_that_arrives_twice_submits_its_jobs_once(monkeypatch, cluster, kv, count):
    bind, claimed = kv._kv_engine.bind, []
    other = cluster.connect().jobs("jobs")

    async def send_twice(command, *rest):
        if command[0] == TXN:
            await bind()([TXN, 0, *command[2:]], *rest)
            if not claimed:
                claimed.append((await other.claim(0)).id)
        return await bind()(command, *rest)

    monkeypatch.setattr(kv._kv_engine, "bind", lambda: send_twice)
    jobs = kv.jobs("jobs")
    submitted = [*await jobs.submit_all(["x"] * count), await jobs.submit("y")]
    listed = await other.list()
    assert [job.id for job in listed] == [job.id for job in submitted]
    assert [job.id for job in listed if job.state == "running"] == claimed


async def test_an_option_that_only_equals_its_default_is_checked(jobs):
    with pytest.raises(TypeError, match="priority"):
        await jobs.submit_all([NewJob("x", priority=0j)])
