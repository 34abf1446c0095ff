"""Large requests, alone and concurrent, also from a client that knows only a follower.

That follower has another name than it advertises, as behind a Service of Kubernetes or a published port of compose.
A new client then sends its writes through the follower, so each test reads its answers with a new one.
"""

import asyncio
import base64
import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest

import raftkv
from raftkv import Get, Put, Version
from tests.contract.support import raftkv_

pytestmark = pytest.mark.integration

PATIENT = {"timeout": 60, "attempt_timeout": 20}


@pytest.fixture
def follower(healthy):
    host, _, port = healthy.followers()[0].client_endpoint.rpartition(":")
    assert host == "127.0.0.1"
    return f"localhost:{port}"


@pytest.fixture(params=["all members", "a follower"])
def endpoints(request, healthy, follower):
    return follower if request.param == "a follower" else healthy.endpoints


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/"


def new_values(prefix, count, size_bytes):
    return {f"{prefix}{number:02}".encode(): bytes([number]) * size_bytes for number in range(count)}


def fill(kv, prefix, count, size_bytes):
    values = new_values(prefix, count, size_bytes)
    for key, value in values.items():
        kv.put(key, value)
    return values


def test_keys_watches_locks_and_jobs_work_through_a_follower(healthy, follower, prefix):
    with raftkv.Client(follower, **PATIENT) as kv:
        revision = kv.put(f"{prefix}k", "first").revision
        with kv.watch(f"{prefix}k", start_revision=revision) as watch:
            assert next(iter(watch)).value == b"first"
        with kv.lock(f"{prefix}lock") as lock:
            lock.guard().put(f"{prefix}k", "second")
        with kv.jobs(f"{prefix}jobs") as jobs:
            jobs.submit("x", job_id="a")
            jobs.claim(60).complete("done")
            assert jobs.show("a").result == "done"
    assert raftkv_(healthy, "get", f"{prefix}k", "--endpoints", follower)[:2] == (0, "second\n")


@pytest.mark.long
def test_a_delete_returns_all_previous_values(kv, endpoints, prefix):
    values = fill(kv, prefix, 41, 1_000_000)
    with raftkv.Client(endpoints, **PATIENT) as client:
        deleted = client.delete_range(prefix, f"{prefix}z", prev_kv=True)
    assert {each.key: each.value for each in deleted.prev_kvs} == values
    assert kv.count(prefix=prefix) == 0


async def test_concurrent_large_puts_are_applied_once(endpoints, prefix):
    values = new_values(prefix, 12, 1_000_000)
    async with raftkv.connect(endpoints, **PATIENT) as client:
        await asyncio.gather(*(client.put(key, value) for key, value in values.items()))
        found = await asyncio.gather(*map(client.get_kv, values))
    assert {each.key: each.value for each in found} == values
    assert {each.version for each in found} == {1}


async def test_concurrent_transactions_each_get_their_large_answer(kv, endpoints, prefix):
    values = fill(kv, prefix, 3, 1_000_000)
    keys = [*values] * 50
    async with raftkv.connect(endpoints, **PATIENT) as client:
        calls = [client.txn().if_(Version(key) == 0).then(Put(key, "new")).else_(Get(key)).commit() for key in keys]
        results = await asyncio.gather(*calls)
    assert [result.responses[0].kvs[0].value for result in results] == [values[key] for key in keys]


@pytest.mark.long
def test_concurrent_deletes_by_the_api_of_etcd_each_get_their_previous_value(kv, follower, prefix):
    def delete(key):
        with closing(HTTPConnection(follower, timeout=60)) as connection:
            body = {"key": base64.b64encode(key).decode(), "prev_kv": True}
            connection.request("POST", "/v3/kv/deleterange", json.dumps(body))
            (previous,) = json.load(connection.getresponse())["prev_kvs"]
        return base64.b64decode(previous["value"])

    values = fill(kv, prefix, 100, 200_000)
    with ThreadPoolExecutor(len(values)) as threads:
        assert list(threads.map(delete, values)) == list(values.values())
    assert kv.count(prefix=prefix) == 0


def test_a_dropped_answer_does_not_look_like_a_refusal_to_a_python_client_of_etcd(kv, follower, prefix):
    """With an `etcd://` endpoint, a client of 0.6 needs the status `Unknown` to look for the outcome of its write."""
    grpc = pytest.importorskip("grpc")

    def field(number, content):
        return bytes([number << 3 | 2, len(content)]) + content

    (key,) = fill(kv, prefix, 1, 1_000_000)
    get, put = field(1, field(1, key)), field(2, field(1, f"{prefix}mark".encode()))
    with grpc.insecure_channel(follower, [("grpc.enable_http_proxy", 0)]) as channel:
        txn = channel.unary_unary("/etcdserverpb.KV/Txn")
        with pytest.raises(grpc.RpcError, match="the write was applied") as raised:
            txn(field(2, get) * 43 + field(2, put), timeout=60)
    assert raised.value.code() == grpc.StatusCode.UNKNOWN
    assert kv.get_kv(f"{prefix}mark").version == 1
