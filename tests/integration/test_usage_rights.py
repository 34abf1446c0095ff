"""A user sees the usage of the queues that it may read, and of no others."""

import asyncio

import aiohttp
import pytest

import raftkv
from raftkv.jobs.queries.usage_report import queues_with_usage
from raftkv_jepsen.testbed import LOGINS

pytestmark = pytest.mark.integration


async def test_the_rights_of_one_prefix_are_enough(make_cluster):
    endpoint = make_cluster(size=1, environment=LOGINS).start().endpoints
    async with raftkv.AsyncClient(endpoint) as kv:
        for user in ("root", "ann"):
            await kv.user_add(user, "secret")
            await kv.role_add(user)
            await kv.user_grant_role(user, user)
        await kv.role_grant_permission("ann", "readwrite", prefix="a/")
        await kv.auth_enable()
    for user, queue, readable in (("root", "b", [b"b/"]), ("ann", "a/x", [b"a/x/"])):
        async with raftkv.AsyncClient(endpoint, user=user, password="secret") as kv:
            jobs = kv.jobs(queue, resources={"gpu": 1})
            await jobs.submit("x", resources={"gpu": 1})
            async with await jobs.claim():
                await asyncio.sleep(0.002)  # the resolution of a history is a millisecond
            assert await queues_with_usage(kv) == readable
    async with aiohttp.ClientSession() as session, asyncio.timeout(60):
        found = {"complete": False}
        while not found["complete"]:
            async with session.get(f"http://ann:secret@{endpoint}/api/v1/job-usage") as answer:
                found = await answer.json()
    assert [row["tenant"] for row in found["tenants"]] == ["ann"]
