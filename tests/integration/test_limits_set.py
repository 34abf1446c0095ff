"""`raftkv limits set` on real members: the new value holds for every protocol and for clients that are connected."""

import asyncio
import base64
import http.client
import json
import subprocess
from contextlib import closing

import grpc
import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv.errors import KeyTooLarge, PermissionDenied, RequestTooLarge, TooManyOperations, ValueTooLarge
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv_jepsen.machines.process import run_raftkv

pytestmark = pytest.mark.integration


def run(cluster, *words):
    done = run_raftkv("--endpoints", cluster.endpoints, *words)
    return subprocess.CompletedProcess(done.args, done.returncode, done.stdout.decode(), done.stderr.decode())


def test_limits_change_for_a_connected_client(make_cluster):
    cluster = make_cluster(size=1, environment={"RAFTKV_LIMITS_TXN_OPERATIONS_MAX": "200"}).start()
    puts, long_key = [raftkv.Put(f"key/{number}", "x") for number in range(500)], "k" * 20_000
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        with pytest.raises(TooManyOperations, match="`raftkv limits set txn_operations_max="):
            kv.txn().then(*puts).commit()
        with pytest.raises(ValueTooLarge, match="`raftkv limits set value_bytes_max="):
            kv.put("large", bytes(2 * MIB))
        wanted = "txn_operations_max=1000", "value_bytes_max=2MiB", "request_bytes_max=3MiB", "key_bytes_max=32KiB"
        assert run(cluster, "limits", "set", *wanted).stdout == "OK\n"
        assert kv.txn().then(*puts).commit().succeeded
        kv.put(long_key, bytes(2 * MIB))

        kv.limits_set({"value_bytes_max": MIB, "request_bytes_max": 2 * MIB, "key_bytes_max": 16384, "sessions_max": 1})
        assert len(kv.get(long_key)) == 2 * MIB
        with pytest.raises(ValueTooLarge):
            kv.put("large", bytes(2 * MIB))
        with pytest.raises(KeyTooLarge):
            kv.put(long_key, "")
        assert kv.delete(long_key) == 1
    assert run(cluster, "limits", "set", "sessions_max=9").returncode == 0, "it needs no session"
    rows = {row["name"]: row for row in json.loads(run(cluster, "limits", "--output", "json").stdout)}
    assert [rows["sessions_max"][column] for column in ("value", "default", "scope")] == [9, 100_000, "cluster"]
    assert rows["quota_bytes"]["scope"] == "member"
    advice = "run `raftkv limits set txn_operations_max=200`"
    assert advice in run(cluster, "doctor").stdout
    cluster.nodes[0].daemon.wait_logged(advice)


@pytest.mark.long
def test_the_largest_request_passes_every_protocol_and_reaches_a_member_that_was_away(real_cluster):
    value = bytes(15 * MIB)  # about twice peer_frame_bytes_max
    follower, away = real_cluster.followers()
    assert away.terminate() == 0
    gateway = http.client.HTTPConnection(follower.client_endpoint, timeout=30)

    def post(value):
        body = {"key": base64.b64encode(b"json").decode(), "value": base64.b64encode(value).decode()}
        gateway.request("POST", "/v3/kv/put", json.dumps(body))
        response = gateway.getresponse()
        assert response.status == 200, response.read()
        response.read()

    async def scenario(grpc_put):
        async with raftkv.AsyncClient(real_cluster.endpoints, timeout=30) as kv:
            post(b"small")
            grpc_put(rpc.PutRequest(key=b"grpc", value=b"small").SerializeToString())
            await kv.put("native", "small")
            await kv.limits_set({"value_bytes_max": len(value), "request_bytes_max": 16 * MIB})
            await asyncio.gather(kv.put("native", value), kv.put("small", "x"))
            with pytest.raises(RequestTooLarge):
                await kv.txn().then(raftkv.Put("a", value), raftkv.Put("b", value)).commit()
            post(value)
            grpc_put(rpc.PutRequest(key=b"grpc", value=value).SerializeToString())
            await kv.limits_set({"value_bytes_max": MIB, "request_bytes_max": 2 * MIB})

    with closing(gateway), grpc.insecure_channel(follower.client_endpoint) as channel:
        asyncio.run(scenario(channel.unary_unary("/etcdserverpb.KV/Put")))
    away.start()
    real_cluster.wait_applied_equal(deadline_s=60)
    with raftkv.Client(away.client_endpoint, timeout=30) as kv:
        assert [kv.get(key, stale=True) == value for key in ("native", "json", "grpc")] == [True] * 3


@pytest.mark.long
def test_users_read_the_limits_and_only_root_sets_them(make_cluster):
    cluster = make_cluster(size=1, environment={"RAFTKV_ALLOW_INSECURE_PEERS": "true"}).start()
    with raftkv.Client(cluster.endpoints) as kv:
        for user in ("root", "ann"):
            kv.user_add(user, "secret")
        kv.role_add("root")
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    with raftkv.Client(cluster.endpoints, user="ann", password="secret") as kv:
        assert kv.limits()["leases_max"] == 100_000
        with pytest.raises(PermissionDenied):
            kv.limits_set({"leases_max": 5})
    with raftkv.Client(cluster.endpoints, user="root", password="secret") as kv:
        kv.limits_set({"leases_max": 5})
        assert kv.limits()["leases_max"] == 5
