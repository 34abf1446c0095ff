"""New jobs are written in their order and only once, however they are batched."""

import asyncio
import itertools

import pytest

from raftkv.errors import DeadlineExceeded, NoSpace
from raftkv.jobs.model.options import NewJob
from raftkv.wire.commands import INCREMENT, TXN

TEXTS = ["", "x", '100% "id": "" "when": 1 %(id)s \\', "ä\n\0\udc80😀"]


@pytest.mark.parametrize("options", [{}, {"labels": {"a": "ä"}, "keep": 60}, {"resources": {"gpu": 1}, "workers": 2}])
@pytest.mark.parametrize("name", TEXTS)
async def test_a_batch_stores_the_jobs_that_it_returns(kv, name, options):
    jobs = kv.jobs("100%", worker=name)
    submitted = await jobs.submit_all(NewJob(text, **options) for text in TEXTS)
    submitted += [await jobs.submit(text, **options) for text in TEXTS]
    assert [job.payload for job in submitted] == TEXTS * 2
    assert await jobs.list() == submitted
    for job in submitted:
        # The mark of a document moves a space among its first bytes.
        assert (await kv.get(f"100%/j/{job.id}"))[12:] == job.pack()[12:]
    submitted[0].history[0]["who"] = "another"
    assert submitted[1].history[0]["who"] != "another"


@pytest.mark.parametrize("count", [1, 2, 300])
async def test_a_request_that_arrives_twice_submits_its_jobs_once(monkeypatch, memory_cluster, kv, count):
    bind, claimed = kv._kv_engine.bind, []
    other = memory_cluster.connect().jobs("jobs")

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


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("labels", [None, {"a": "b"}])
async def test_a_batch_that_overtakes_the_one_before_waits_for_it(monkeypatch, memory_cluster, kv, labels, fails):
    bind, second_answered, seen = kv._kv_engine.bind, asyncio.Event(), []
    other = memory_cluster.connect().jobs("jobs")

    async def delay_the_first(command, *rest):
        if command[0] != TXN:
            return await bind()(command, *rest)
        seen.append(command)
        if len(seen) == 1:
            await second_answered.wait()
            assert await other.list() == []
            if fails:
                raise NoSpace("full")
        answer = await bind()(command, *rest)
        second_answered.set()
        return answer

    monkeypatch.setattr(kv._kv_engine, "bind", lambda: delay_the_first)
    payloads = [str(number) for number in range(600)]
    new = [NewJob(payload, labels=labels) for payload in payloads]
    if fails:
        with pytest.raises(NoSpace) as raised:
            await kv.jobs("jobs").submit_all(new)
        assert await other.list() == [] and raised.value.details["submitted"] == []
        return
    submitted = await kv.jobs("jobs").submit_all(new)
    assert [job.payload for job in submitted] == payloads and await other.list() == submitted
    assert sorted(submitted, key=lambda job: (job.revision, job.order if labels else job.id)) == submitted


@pytest.mark.slow
@pytest.mark.parametrize("lost", [1, 2, 3])
@pytest.mark.parametrize("labels", [None, {"a": "b"}])
async def test_unconfirmed_jobs_can_be_submitted_again(monkeypatch, memory_cluster, kv, labels, lost):
    bind, writes = kv._kv_engine.bind, itertools.count(1)

    async def lose_an_answer(command, *rest):
        is_lost = command[0] in (TXN, INCREMENT) and next(writes) == lost
        answer = await bind()(command, *rest)
        if is_lost:
            raise DeadlineExceeded("no answer", may_have_happened=True)
        return answer

    monkeypatch.setattr(kv._kv_engine, "bind", lambda: lose_an_answer)
    payloads = [str(number) for number in range(600)]
    with pytest.raises(DeadlineExceeded) as raised:
        await kv.jobs("jobs").submit_all(NewJob(payload, labels=labels) for payload in payloads)
    details, other = raised.value.details, memory_cluster.connect().jobs("jobs")
    rest = zip(payloads[len(details["submitted"]) :], details["unconfirmed"], strict=True)
    await other.submit_all(NewJob(payload, job_id=job_id, labels=labels) for payload, job_id in rest)
    assert [job.payload for job in await other.list()] == payloads
