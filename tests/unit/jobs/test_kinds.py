"""The index by needs: workers find their jobs in the right order, and do not read those for others."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from raftkv.client.sansio.txn import Delete, Put
from raftkv.errors import NoSpace
from raftkv.jobs.model.job import id_of_queue_name, queue_name
from raftkv.jobs.model.options import NewJob
from raftkv.jobs.model.resources import has_all
from raftkv.jobs.storage import kinds, needs_index
from raftkv.jobs.storage.kinds import QueuedKinds
from raftkv.jobs.worker import choice
from raftkv.jobs.worker.read_ahead import ReadAhead
from raftkv.jobs.worker.registry import WorkerTable
from tests.contract.recipes.jobs.workers import enter

GPU, DISK = {"gpu": 1}, {"disk": "ssd"}
SWEEP = [NewJob("x", resources=GPU)] * 1_020
FEW_KEYS = 150


@pytest.fixture
def keys_read(memory_cluster, monkeypatch):
    """How many keys of the queue each answer of the cluster has."""
    counts, execute = [], memory_cluster._execute

    def counted(command):
        answer = execute(command)
        counts.append(repr(answer).count("b'jobs/"))
        return answer

    monkeypatch.setattr(memory_cluster, "_execute", counted)
    return counts


async def submit_as_old_client(kv, new):
    """Only documents, `q/` and the wake-up key."""
    first = await kv.increment("jobs/n", len(new)) - len(new) + 1
    made = [replace(each.made(f"old{order}"), order=order, state="queued") for order, each in enumerate(new, first)]
    for start in range(0, len(made), 60):
        part = made[start : start + 60]
        puts = [Put(f"jobs/j/{job.id}", job.pack()) for job in part]
        puts += [Put(b"jobs/q/" + queue_name(job), str(job.index_workers) if job.resources else "") for job in part]
        await kv.txn().then(*puts, Put("jobs/bell", "")).commit()
    return made


async def cancel_as_old_client(kv, job):
    cancelled = Put(f"jobs/j/{job.id}", replace(job, state="cancelled").pack())
    await kv.txn().then(cancelled, Delete(b"jobs/q/" + queue_name(job))).commit()


def id_of(entry):
    return id_of_queue_name(entry.key.removeprefix(b"jobs/q/"))


@pytest.mark.slow
async def test_no_poll_reads_a_sweep_for_others(worker, keys_read):
    submitter, idle = worker(), worker()
    await submitter.submit_all(SWEEP)
    for has, options in [({}, {}), (DISK, {"resources": DISK}), ({}, {"priority": 1}), ({}, {"priority": -1})]:
        await submitter.submit_all(SWEEP[:5])
        job = await submitter.submit("x", **options)
        await submitter.submit_all(SWEEP[:5])
        keys_read.clear()
        claim = await worker(**has).claim(0)
        assert (claim.id, sum(keys_read) < FEW_KEYS) == (job.id, True), "the first poll of a worker"
        await claim.complete()
        keys_read.clear()
        await enter(idle)
        assert 0 < sum(keys_read) < FEW_KEYS


@pytest.mark.slow
async def test_the_jobs_of_older_clients_are_passed_once_by_all_workers_together(worker, kv, keys_read):
    *_, plain, disk = await submit_as_old_client(kv, [*SWEEP[:700], NewJob("x"), NewJob("x", resources=DISK)])
    assert (await worker().claim(0)).id == plain.id
    keys_read.clear()
    assert (await worker(**DISK).claim(0)).id == disk.id
    assert sum(keys_read) < FEW_KEYS


@pytest.mark.slow
async def test_submitters_that_overlap_leave_little_to_read(worker, keys_read, monkeypatch):
    monkeypatch.setattr(kinds, "PAGE_KEYS", 50)
    await asyncio.gather(*(worker().submit_all(SWEEP[:16]) for _ in range(32)))
    keys_read.clear()
    await enter(worker())
    assert sum(keys_read) < FEW_KEYS


async def test_workers_that_start_together_write_each_missing_entry_once(worker, kv):
    await submit_as_old_client(kv, SWEEP[:100])
    await asyncio.gather(*(enter(worker()) for _ in range(5)))
    assert [entry.version for entry in await kv.get_prefix("jobs/is/needing/")] == [1] * 100


@pytest.mark.slow
async def test_no_batch_is_compared_with_a_sweep_of_a_higher_priority(worker, monkeypatch):
    jobs, started = worker(), []
    await jobs.submit_all([*SWEEP[:40], *[NewJob("x", priority=-1)] * 40])
    monkeypatch.delattr(ReadAhead, "conditions")

    async def handler(claim):
        started.append(claim.id)

    await jobs.work(handler, concurrency=4, timeout=0, signals=False)
    assert len(started) == 40


async def test_many_plain_jobs_behind_a_sweep_are_not_all_read(worker, keys_read, monkeypatch):
    monkeypatch.setattr(kinds, "PAGE_KEYS", 50)
    jobs = worker()
    await jobs.submit_all(SWEEP[:40])
    first, *_ = await jobs.submit_all(["x"] * 600)
    keys_read.clear()
    assert (await jobs.claim(0)).id == first.id
    assert sum(keys_read) < 2 * FEW_KEYS


async def test_only_queued_jobs_with_resources_have_entries(worker, kv):
    jobs = worker(**GPU)
    await jobs.submit_all(["x", NewJob("x", workers=2), NewJob("x", resources=GPU, hold=True)])
    assert await kv.get_prefix("jobs/is/needing/") == []
    job = await jobs.submit("x", resources=GPU, priority=1, attempts=2)
    for _ in range(2):
        (entry,) = await kv.get_prefix("jobs/is/needing/")
        assert entry.key.endswith(queue_name(job))
        claim = await jobs.claim(0)
        assert await kv.get_prefix("jobs/is/needing/") == []
        await claim.fail("boom")


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "is_full"), [(0, False), (1, False), (2, False), (3, True)])
async def test_readings_are_right_after_changes_by_clients_of_any_version(worker, kv, monkeypatch, seed, is_full):
    for name, value in {"PAGE_KEYS": 6, "SPAN_READ": 2, "KINDS_READ": 2, "CHECKPOINT_KEYS": 5}.items():
        monkeypatch.setattr(kinds, name, value)
    monkeypatch.setattr(needs_index, "SPANS_MAX", 3)
    monkeypatch.setattr(needs_index, "SPAN_GAP", 1)
    chance, jobs, queued = Random(seed), worker(), []
    readers = [QueuedKinds(worker()._table) for _ in range(3)]
    if is_full:
        for reader in readers:
            monkeypatch.setattr(reader._table.kv, "txn", refusing_writes(reader._table.kv.txn))
    for _ in range(30):
        needs = [chance.choice([{}, GPU, GPU, {"gpu": 2}, DISK]) for _ in range(chance.randrange(9))]
        new = [NewJob("x", priority=chance.randrange(2), resources=each) for each in needs]
        if new:
            queued += await chance.choice([jobs.submit_all, lambda new: submit_as_old_client(kv, new)])(new)
        queued.sort(key=queue_name)
        for job in chance.sample(queued[:8], min(len(queued), 3)):
            await (jobs.cancel(job.id) if chance.randrange(2) else cancel_as_old_client(kv, job))
            queued.remove(job)
        has = chance.choice([{}, GPU, {"gpu": 2, **DISK}])
        entries, _ = await chance.choice(readers).first_for(has, 5, lambda entry: not entry.key.endswith(b"1"))
        expected = [job.id for job in queued if has_all(has, job.resources) and not job.id.endswith("1")]
        assert [*map(id_of, entries)] == expected[: max(len(entries), 1)]


def refusing_writes(make_txn):
    def txn():
        made = make_txn()
        commit = made.commit

        def commit_reads():
            if any(type(item).__name__ in ("Put", "Txn") for item in made._success):
                raise NoSpace("the cluster is full")
            return commit()

        made.commit = commit_reads
        return made

    return txn


async def test_the_first_job_of_each_kind(worker):
    jobs = worker()
    made = await jobs.submit_all([*SWEEP[:40], "x", "x", NewJob("x", resources=DISK, priority=1)])
    found = await QueuedKinds(jobs._table).first_of_each()
    assert [(kind.resources, id_of(kind.first)) for kind in found] == [
        (DISK, made[42].id),
        (GPU, made[0].id),
        ({}, made[40].id),
    ]


@pytest.mark.slow
async def test_an_idle_worker_deletes_stale_entries_but_no_keys_of_other_programs(worker, kv, monkeypatch):
    monkeypatch.setattr(choice, "TIDY_S", 8.0)
    jobs = worker()
    for job in await jobs.submit_all(SWEEP[:10]):
        await cancel_as_old_client(kv, job)
    like_an_entry = (await kv.get_prefix("jobs/is/needing/"))[0].key + b"x"
    foreign = dict.fromkeys([like_an_entry, b"jobs/is/needing/x", b"jobs/is/scanned"], b"1")
    for key, value in foreign.items():
        await kv.put(key, value)
    await asyncio.gather(jobs.claim(2 * choice.TIDY_S), return_exceptions=True)
    assert {each.key: each.value for each in await kv.get_prefix("jobs/is/")} == foreign
    *_, plain = await jobs.submit_all([*SWEEP[:130], "x"])
    assert (await jobs.claim(0)).id == plain.id
    assert await kv.get("jobs/is/scanned") == b"1"


@pytest.mark.slow
async def test_a_job_behind_a_sweep_wakes_the_only_worker_that_can_do_it(worker, memory_cluster):
    submitter, waiting = worker(), []
    await submitter.submit_all(SWEEP[:130])
    for jobs in [*(worker(f"p{number}") for number in range(10)), worker("able", **DISK)]:
        waiting.append(asyncio.create_task(jobs.claim(100)))
        for _ in range(60):
            await asyncio.sleep(0)
    before = memory_cluster.now_s
    job = await submitter.submit("x", resources=DISK)
    assert ((await waiting[-1]).id, memory_cluster.now_s - before < 1) == (job.id, True)
    for task in waiting:
        task.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)


async def test_the_last_worker_of_a_job_starts_it_without_a_census(worker, monkeypatch):
    first, last, counted, census = worker("first"), worker("last"), [], WorkerTable.census
    await last.submit("x")
    busy = await last.claim(0)
    await first.submit("x", job_id="pair", workers=2)
    joined = asyncio.create_task(first.claim(60))
    while "has come" not in await first.explain("pair"):
        assert not joined.done()
    await busy.complete()
    monkeypatch.setattr(WorkerTable, "census", lambda self, needs: counted.append(self) or census(self, needs))
    assert [(await last.claim(60)).id, (await joined).id] == ["pair"] * 2
    assert last._workers not in counted
