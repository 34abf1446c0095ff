"""Every method of etcd's API, over gRPC and as JSON, and every page: with a user who may, one who may not, and nobody.

A new method or page fails here until it has a row. The verbs of the command line are in test_auth_verbs.py, the
operations of the native protocol in test_auth.py.
"""

import asyncio
import http.client
import json
import socket
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import raftkv
from raftkv.errors import AuthFailed, InvalidRequest, LeaseExists, PermissionDenied
from raftkv_jepsen.machines.cluster import Cluster
from tests.support.processes.users import ANN, ENVIRONMENT, EVE, KEYS, NOTHING, ROOT, THE_ROLE_ROOT, USER, Needs, found
from tests.support.waiting import wait_until

grpc = pytest.importorskip("grpc", reason="grpcio is not installed: make setup")

from raftkv.server.protocols.etcd.server import Procedure  # noqa: E402
from raftkv.server.protocols.etcd.services import GATEWAY, PROCEDURES  # noqa: E402
from raftkv.server.protocols.http.server import PATHS  # noqa: E402
from raftkv.wire.etcd import kv_pb2 as kv  # noqa: E402
from raftkv.wire.etcd import rpc_pb2 as rpc  # noqa: E402

pytestmark = pytest.mark.integration

# For each method of etcd's API: who may call it, and the fields of a request that would be carried out.
ROWS: dict[str, tuple[Needs, dict[str, Any]]] = {
    "KV/Range": (KEYS, {"key": b"a/1"}),
    "KV/RangeStream": (KEYS, {"key": b"a/1"}),
    "KV/Put": (KEYS, {"key": b"a/1"}),
    "KV/DeleteRange": (KEYS, {"key": b"a/2"}),
    "KV/Txn": (KEYS, {"compare": [{"key": b"a/1", "version": 1}]}),
    "KV/Compact": (THE_ROLE_ROOT, {"revision": 2}),
    "Watch/Watch": (KEYS, {"create_request": {"key": b"a/", "range_end": b"a0"}}),
    "Lease/LeaseGrant": (USER, {"TTL": 60}),
    "Lease/LeaseLeases": (USER, {}),
    "Lease/LeaseKeepAlive": (KEYS, {"ID": 7}),
    "Lease/LeaseTimeToLive": (KEYS, {"ID": 7, "keys": True}),
    "Lease/LeaseRevoke": (KEYS, {"ID": 7}),
    "Lock/Lock": (KEYS, {"name": b"a/lock", "lease": 7}),
    "Lock/Unlock": (KEYS, {"key": b"a/2"}),
    "Election/Campaign": (KEYS, {"name": b"a/e", "lease": 7, "value": b"v"}),
    "Election/Leader": (KEYS, {"name": b"a/e"}),
    "Election/Observe": (KEYS, {"name": b"a/e"}),
    "Election/Proclaim": (KEYS, {"leader": {"name": b"a/e", "key": b"a/e/7", "rev": 3, "lease": 7}, "value": b"v"}),
    "Election/Resign": (KEYS, {"leader": {"name": b"a/e", "key": b"a/e/7", "rev": 3, "lease": 7}}),
    "Cluster/MemberList": (USER, {}),
    "Cluster/MemberAdd": (THE_ROLE_ROOT, {"peerURLs": ["PEER_URL"], "isLearner": True}),
    "Cluster/MemberUpdate": (THE_ROLE_ROOT, {"peerURLs": ["PEER_URL"], "ID": 7}),
    "Cluster/MemberRemove": (THE_ROLE_ROOT, {"ID": 7}),
    "Cluster/MemberPromote": (THE_ROLE_ROOT, {"ID": 7}),
    "Maintenance/Status": (USER, {}),
    "Maintenance/Alarm": (THE_ROLE_ROOT, {"action": 2, "alarm": 1, "memberID": 7}),
    "Maintenance/Downgrade": (THE_ROLE_ROOT, {"action": 0, "version": "3.6.0"}),
    "Maintenance/Defragment": (THE_ROLE_ROOT, {}),
    "Maintenance/Hash": (THE_ROLE_ROOT, {}),
    "Maintenance/HashKV": (THE_ROLE_ROOT, {}),
    "Maintenance/MoveLeader": (THE_ROLE_ROOT, {"targetID": 7}),
    "Maintenance/Snapshot": (THE_ROLE_ROOT, {}),
    "Auth/Authenticate": (NOTHING, {"name": ANN[0], "password": ANN[1]}),
    "Auth/AuthStatus": (THE_ROLE_ROOT, {}),
    "Auth/AuthEnable": (THE_ROLE_ROOT, {}),
    "Auth/AuthDisable": (THE_ROLE_ROOT, {}),
    "Auth/UserAdd": (THE_ROLE_ROOT, {"name": "zoe", "password": "x"}),
    "Auth/UserGet": (KEYS, {"name": "ann"}),
    "Auth/UserList": (THE_ROLE_ROOT, {}),
    "Auth/UserDelete": (THE_ROLE_ROOT, {"name": "zoe"}),
    "Auth/UserChangePassword": (THE_ROLE_ROOT, {"name": "zoe", "password": "x"}),
    "Auth/UserGrantRole": (THE_ROLE_ROOT, {"user": "zoe", "role": "root"}),
    "Auth/UserRevokeRole": (THE_ROLE_ROOT, {"name": "zoe", "role": "root"}),
    "Auth/RoleAdd": (THE_ROLE_ROOT, {"name": "r"}),
    "Auth/RoleGet": (KEYS, {"role": "a"}),
    "Auth/RoleList": (THE_ROLE_ROOT, {}),
    "Auth/RoleDelete": (THE_ROLE_ROOT, {"role": "r"}),
    "Auth/RoleGrantPermission": (THE_ROLE_ROOT, {"name": "r", "perm": {"key": b"b"}}),
    "Auth/RoleRevokePermission": (THE_ROLE_ROOT, {"role": "r", "key": b"b"}),
    "Health/Check": (NOTHING, {}),
    "Health/Watch": (NOTHING, {}),
    "ServerReflection/ServerReflectionInfo": (NOTHING, {"list_services": ""}),
}
PAGES_ROWS = {
    "/": USER,
    "/status": USER,
    "/members": USER,
    "/livez": NOTHING,
    "/readyz": NOTHING,
    "/health": NOTHING,
    "/metrics": NOTHING,
    "/version": NOTHING,
}
NO_LOGIN, NO_TOKEN, DENIED = "user name is empty", "invalid auth token", "permission denied"
REFUSALS = (NO_LOGIN, NO_TOKEN, DENIED)
FORGED = "forged.1"


def method_of(path: str) -> str:
    """`KV/Range` of `/etcdserverpb.KV/Range`."""
    return path.rpartition(".")[2]


def row_of(path: str) -> tuple[Needs, dict[str, Any]]:
    return ROWS[method_of(path)]


def test_every_route_has_a_row():
    assert {*map(method_of, PROCEDURES)} == {*ROWS}
    assert {*PATHS} == {*PAGES_ROWS}


@pytest.fixture(scope="module")
def root(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1], timeout=20) as client:
        client.user_add(*EVE)
        guarded.wait_applied_equal()  # each member is asked whether it knows her
        yield client


@pytest.fixture(scope="module")
def peer_url():
    """Of a member that never starts: this process holds the port."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{held.getsockname()[1]}"


@pytest.fixture
def leased(root):
    """Lease 7 with a key, which a test may have revoked."""
    with suppress(LeaseExists):
        root.lease_grant(600, lease_id=7)
    root.put("a/leased", "", lease=7)


@pytest.fixture(scope="module")
def guarded():
    from raftkv_jepsen.machines.cluster import ClusterOptions

    cluster = Cluster(ClusterOptions(environment=ENVIRONMENT))
    try:
        found(cluster.start())
        yield cluster
    finally:
        cluster.close()


def request_of(path: str, peer_url: str) -> Any:
    """One that would be carried out, if it only came from the right user."""
    fields = dict(row_of(path)[1])
    if "peerURLs" in fields:
        fields["peerURLs"] = [peer_url]
    return PROCEDURES[path].request(**fields)


def token_of(endpoint: str, login: tuple[str, str]) -> str:
    with grpc.insecure_channel(endpoint) as channel:
        request, response = rpc.AuthenticateRequest, rpc.AuthenticateResponse
        call = channel.unary_unary("/etcdserverpb.Auth/Authenticate", request.SerializeToString, response.FromString)
        return str(call(request(name=login[0], password=login[1]), timeout=20).token)


def grpc_refusal(path: str, peer_url: str, endpoint: str, token: str = "", timeout_s: float = 20) -> str:
    """Why the call was refused, or an empty text. A stream that is silent until the timeout is permitted."""
    served = PROCEDURES[path]
    streams = (served.client_streaming, served.server_streaming) if isinstance(served, Procedure) else (False, False)
    kind = f"{'stream' if streams[0] else 'unary'}_{'stream' if streams[1] else 'unary'}"
    request, metadata = request_of(path, peer_url), (("token", token),) if token else ()
    with grpc.insecure_channel(endpoint) as channel:
        call = getattr(channel, kind)(path, served.request.SerializeToString, served.response_type.FromString)
        try:
            answer = call(iter([request]) if streams[0] else request, timeout=timeout_s, metadata=metadata)
            for message in answer if streams[1] else [answer]:
                if getattr(message, "cancel_reason", ""):
                    return refusal_in(message.cancel_reason)
                if not getattr(message, "created", False):
                    return ""
        except grpc.RpcError as error:
            return refusal_in(str(error.details()))
    return ""


def gateway_refusal(path: str, peer_url: str, endpoint: str, token: str = "", timeout_s: float = 20) -> str:
    from google.protobuf import json_format

    body = json_format.MessageToJson(request_of(GATEWAY[path].path, peer_url), preserving_proto_field_name=True)
    connection = http.client.HTTPConnection(endpoint, timeout=timeout_s)
    try:
        connection.request("POST", f"/v3{path}", body, {"Authorization": token} if token else {})
        response = connection.getresponse()
        text = response.readline().decode()
        while '"created":true' in text and "cancel_reason" not in text:
            text = response.readline().decode()
        return refusal_in(text)
    except TimeoutError:
        return ""
    finally:
        connection.close()


def refusal_in(text: str) -> str:
    return next((refusal for refusal in REFUSALS if refusal in text), "")


def check_who_may(cluster: Cluster, needs: Needs, refusal: Callable[..., str]) -> None:
    """`refusal(endpoint, token, timeout_s)`; on the leader and on a follower."""
    leader, follower = cluster.leader().client_endpoint, cluster.followers()[0].client_endpoint
    if needs.login:
        for endpoint in (leader, follower):
            assert refusal(endpoint) == NO_LOGIN
            assert refusal(endpoint, FORGED) == NO_TOKEN
            if needs.may_not:
                assert refusal(endpoint, token_of(endpoint, needs.may_not)) == DENIED
    token = token_of(leader, needs.may) if needs.may else ""
    assert refusal(leader, token, 3) == ""


@pytest.mark.parametrize("path", sorted(PROCEDURES))
def test_each_grpc_method_requires_its_permission(guarded, root, leased, peer_url, path):
    check_who_may(guarded, row_of(path)[0], partial(grpc_refusal, path, peer_url))
    if path.endswith("AuthDisable"):
        root.auth_enable()
        guarded.wait_applied_equal()  # the next test asks a follower, too


@pytest.mark.parametrize("path", sorted(GATEWAY))
def test_each_gateway_route_requires_its_permission(guarded, root, leased, peer_url, path):
    needs = row_of(GATEWAY[path].path)[0]
    check_who_may(guarded, needs, partial(gateway_refusal, path, peer_url))
    if path == "/auth/disable":
        root.auth_enable()
        guarded.wait_applied_equal()


@pytest.mark.parametrize("path", PAGES_ROWS)
def test_each_page_requires_its_permission(guarded, root, path):
    def status(login: tuple[str, str] | None, method: str = "GET") -> int:
        headers = {"Content-Type": "application/json"}
        if login is not None:
            headers["Authorization"] = "Basic " + b64encode(":".join(login).encode()).decode()
        connection = http.client.HTTPConnection(guarded.leader().client_endpoint, timeout=20)
        try:
            connection.request(method, path, "{}" if method == "POST" else None, headers)
            return connection.getresponse().status
        finally:
            connection.close()

    needs = PAGES_ROWS[path]
    assert status(needs.may) == 200
    if needs.login:
        assert status(None) == 401
        assert status(("ann", "wrong")) == 401
    if path == "/members":
        assert [status(login, "POST") for login in (None, ANN)] == [401, 403]
        assert status(ROOT, "POST") not in (401, 403)


def test_a_token_is_good_on_every_member_at_once(guarded):
    """As clients use it that spread their calls over the members."""
    for number, node in enumerate(guarded.nodes):
        token = token_of(node.client_endpoint, ANN)
        for other in guarded.nodes:
            with grpc.insecure_channel(other.client_endpoint) as channel:
                put = channel.unary_unary(
                    "/etcdserverpb.KV/Put", rpc.PutRequest.SerializeToString, rpc.PutResponse.FromString
                )
                request = rpc.PutRequest(key=b"a/t%d" % number, value=b"v")
                assert put(request, timeout=20, metadata=(("token", token),)).header.revision
                with pytest.raises(grpc.RpcError) as caught:
                    put(rpc.PutRequest(key=b"b/1"), timeout=20, metadata=(("token", token),))
                assert caught.value.details() == "etcdserver: permission denied"


def test_each_member_refuses_a_token_from_before_a_new_password(guarded, root):
    """With the status on which clients log in again."""
    root.user_add("tim", "old")
    root.role_add("t")
    root.role_grant_permission("t", "readwrite", prefix="t/")
    root.user_grant_role("tim", "t")
    guarded.wait_applied_equal()
    for node in guarded.nodes:
        token = token_of(node.client_endpoint, ("tim", "old"))
        root.user_change_password("tim", "old")
        with grpc.insecure_channel(node.client_endpoint) as channel:
            put = channel.unary_unary(
                "/etcdserverpb.KV/Put", rpc.PutRequest.SerializeToString, rpc.PutResponse.FromString
            )
            with pytest.raises(grpc.RpcError) as caught:
                put(rpc.PutRequest(key=b"t/k"), timeout=20, metadata=(("token", token),))
            assert (caught.value.code(), caught.value.details()) == (
                grpc.StatusCode.UNAUTHENTICATED,
                "etcdserver: invalid auth token",
            )


def test_a_watch_over_grpc_ends_with_its_permission(guarded):
    with raftkv.Client(guarded.endpoints, user=ROOT[0], password=ROOT[1]) as root:
        root.user_add("wat", "x")
        root.role_add("w")
        root.role_grant_permission("w", "read", prefix="a/")
        root.user_grant_role("wat", "w")
        with grpc.insecure_channel(guarded.leader().client_endpoint) as channel:
            token = token_of(guarded.leader().client_endpoint, ("wat", "x"))
            watch = channel.stream_stream(
                "/etcdserverpb.Watch/Watch", rpc.WatchRequest.SerializeToString, rpc.WatchResponse.FromString
            )
            create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a/", range_end=b"a0"))
            stream = watch(iter([create]), timeout=30, metadata=(("token", token),))
            assert next(stream).created
            root.put("a/seen", "1")
            assert [event.type for event in next(stream).events] == [kv.Event.PUT]
            root.role_revoke_permission("w", prefix="a/")
            root.put("a/hidden", "secret")
            last = next(stream)
            assert last.canceled
            assert last.cancel_reason == "etcdserver: permission denied"
            assert not last.events


@pytest.mark.long
def test_clients_go_on_while_leaders_die_and_passwords_change(make_cluster):
    cluster = make_cluster(environment=ENVIRONMENT).start()
    found(cluster)
    password = ANN[1]
    with raftkv.Client(cluster.endpoints, user="ann", password=password, timeout=30) as kv:
        assert kv.increment("a/n") == 1
        leader = cluster.leader()
        leader.kill()
        assert kv.increment("a/n") == 2
        with pytest.raises(PermissionDenied):
            kv.put("b/1", "no")
        leader.start()
        cluster.wait_ready()
        with raftkv.Client(cluster.endpoints, user="root", password=ROOT[1], timeout=30) as root:
            root.role_add("more")
            assert kv.increment("a/n") == 3, "the change of a role ends no login"
            root.user_change_password("ann", password)
            assert kv.increment("a/n") == 4, "it logs in again by itself"
            root.user_change_password("ann", "another")
            with pytest.raises(AuthFailed):
                kv.increment("a/n")
            root.auth_disable()
            assert kv.increment("a/n") == 5

    async def stories() -> None:
        async with raftkv.connect(cluster.endpoints, user="ann", password="another", timeout=30) as client:
            assert await client.increment("a/n") == 6
            await client.auth_enable()
            assert await client.increment("a/n") == 7
            with pytest.raises(PermissionDenied):
                await client.get("b/1")
            async with client.watch(prefix="a/") as watch:
                await watch.started()
                await client.put("a/w", "1")
                event = await anext(aiter(watch))
                assert event.kv.key == b"a/w"

    asyncio.run(stories())
    wait_until(lambda: json.loads(cluster.leader().http_get("/health")[1])["health"] == "true", "health to be open")


def test_a_password_is_used_or_refused(guarded, root):
    root.user_add("cert", None)
    root.user_add("pat", "old")
    with pytest.raises(InvalidRequest, match="'cert' was added with --no-password"):
        root.user_change_password("cert", "new")
    with pytest.raises(InvalidRequest, match="at most 1024 bytes"):
        root.user_change_password("pat", "x" * 1025)
    refused = [
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="cert", password="new"), "--no-password"),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="pat", hashedPassword="eA=="), "hashedPassword"),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="pat", password="x" * 1025), "1024 bytes"),
        ("UserAdd", rpc.AuthUserAddRequest(name="new", hashedPassword="eA=="), "hashedPassword"),
        ("UserAdd", rpc.AuthUserAddRequest(name="new", password="x", options={"no_password": True}), "exclude"),
    ]
    for node in guarded.nodes:
        metadata = (("token", token_of(node.client_endpoint, ROOT)),)
        with grpc.insecure_channel(node.client_endpoint) as channel:
            for method, request, text in refused:
                call = channel.unary_unary(f"/etcdserverpb.Auth/{method}")
                with pytest.raises(grpc.RpcError, match=text) as caught:
                    call(request.SerializeToString(), timeout=20, metadata=metadata)
                assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert token_of(node.client_endpoint, ("pat", "old"))
    assert "new" not in root.user_list()
    root.user_delete("cert")
    root.user_delete("pat")
