"""Older names of methods, attributes and arguments do the same as the current ones."""

import re
import threading
from types import SimpleNamespace

import pytest

import raftkv
from raftkv.client.recipes import group, pool, queue
from raftkv.errors import InvalidRequest
from raftkv.jobs import jobs
from raftkv.locks import semaphore
from tests.contract.snippets import PROJECT
from tests.support.memory_cluster import queued
from tests.support.public import CLIENT_FOLDERS

ALIASES = [
    (
        "nack",
        "give_back",
        [queue.AsyncClaim, raftkv.Claim, jobs.AsyncJobClaim, raftkv.JobClaim],
    ),
    ("status", "standing", [semaphore.AsyncSemaphore, raftkv.Semaphore]),
    ("update", "say", [group.AsyncGroup, raftkv.Group]),
    ("explain", "why", [pool.AsyncPool, raftkv.Pool]),
]


@pytest.mark.parametrize(("name", "older", "classes"), ALIASES, ids=[name for name, *_ in ALIASES])
def test_the_older_name_is_an_alias(name, older, classes):
    for cls in classes:
        assert vars(cls)[name] is vars(cls)[older]


async def test_a_lease_class_of_a_program_may_have_the_older_name_only(kv):
    event = threading.Event()
    lease = SimpleNamespace(id=(await kv.lease_grant(10)).id, lost=threading.Event(), valid_for=10, doubt=event)
    async with kv.lock("x", lease=lease) as held:
        assert held.at_risk is held.doubt is event


@pytest.fixture
async def gpus(kv):
    gpus = pool.AsyncPool(kv, "gpus")
    await gpus.create({"gpu": 1}, classes={"urgent": 100})
    return gpus


async def test_a_grant_has_both_names(gpus):
    async with gpus.acquire({"gpu": 1}) as grant:
        blocking = raftkv.Grant(grant, None)
        assert grant.ending is grant.preempted is blocking.ending is blocking.preempted


@pytest.mark.parametrize("name", ["priority_class", "klass"])
async def test_the_class_of_a_request_has_both_names(gpus, name):
    async with gpus.acquire({"gpu": 1}):
        waiting = await queued(gpus, gpus.acquire({"gpu": 1}, **{name: "urgent"}))
        assert (await gpus.queue())[1].weight == 100
    await waiting


async def test_both_names_at_once_are_refused(gpus):
    with pytest.raises(InvalidRequest, match="klass is the older name of priority_class: give only one"):
        await gpus.acquire({"gpu": 1}, priority_class="urgent", klass="urgent")
    assert await gpus.queue() == []


def test_the_reference_lists_all_older_names():
    source = "".join(path.read_text() for folder in CLIENT_FOLDERS for path in folder.rglob("*.py"))
    current = set(re.findall(r"[Tt]he older name of `(\w+)`", source))
    assert current == set(
        re.findall(r"^\| `\w+` \| `(\w+)`", (PROJECT / "docs/reference/api/index.md").read_text(), re.MULTILINE)
    )
