"""Pages of other origins and rebound host names are refused on every route. Programs are not."""

import http.client
import json
import socket
from base64 import urlsafe_b64encode
from contextlib import closing, suppress

import msgpack
import pytest

import raftkv
from tests.contract.support import PortReservations, wait_until

pytestmark = pytest.mark.integration

PAGE, APP = "http://page.invalid", "https://app.invalid"
BROWSER = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64) Gecko/20100101 Firefox/140.0", "Accept-Language": "en"}
WEBSOCKET = {
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
PUT = '{"key": "aw==", "value": "dg=="}'
WATCH = '{"create_request": {"key": "aw=="}}'
OF_THE_CONSOLE = ("/", "/members", "/console", "/console/index.html", "/api/v1/session", "/api/v1/keys")
PATHS = (
    *OF_THE_CONSOLE,
    *("/livez", "/readyz", "/readyz/ready", "/health", "/metrics", "/version", "/status", "/nothing"),
    *("/api/v1/events", "/api/v1/login", "/v3/kv/put", "/v3beta/kv/put", "/v3alpha/kv/put", "/v3/watch"),
)
METHODS = ("GET", "HEAD", "POST", "OPTIONS")


def ask(endpoint, path, headers, method="GET", body=None):
    """The status, the headers, and the first line of the body."""
    with closing(http.client.HTTPConnection(endpoint, timeout=20)) as connection:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.headers, b"" if response.status == 101 else response.readline()


def assert_all_routes_refuse(endpoint, headers, setting):
    with closing(http.client.HTTPConnection(endpoint, timeout=20)) as connection:
        for path in PATHS:
            for method, more in (*((method, {}) for method in METHODS), ("GET", WEBSOCKET)):
                connection.request(method, path, PUT if method == "POST" else None, headers | more)
                response = connection.getresponse()
                assert response.status == 403, (method, path, headers)
                assert "Access-Control-Allow-Origin" not in response.headers
                text = response.read()
                assert method == "HEAD" or f"setting {setting}" in json.loads(text)["message"]
                if more:
                    connection.close()


def assert_pages_are_refused(endpoint):
    for origin in ("null", "http://127.0.0.1:1"):
        assert_all_routes_refuse(endpoint, {"Origin": origin}, "cors")
    assert_all_routes_refuse(endpoint, BROWSER | {"Host": "page.invalid:2379"}, "host_whitelist")
    assert ask(endpoint, "/livez", {"Host": "page.invalid"})[0] == 200


@pytest.fixture
def metrics_endpoint():
    with closing(PortReservations()) as ports:
        yield f"127.0.0.1:{ports.take()}"


def test_the_defaults(make_cluster, metrics_endpoint):
    endpoint = make_cluster({"RAFTKV_LISTEN_METRICS": metrics_endpoint}, size=1).start().endpoints
    assert_pages_are_refused(endpoint)
    assert_pages_are_refused(metrics_endpoint)
    with raftkv.Client(endpoint) as kv:
        assert kv.get("k") is None
    for host in ("localhost:8080", "n1:2379", "192.0.2.1", "[::1]:2379"):
        own = BROWSER | {"Host": host, "Origin": f"http://{host}"}
        assert ask(endpoint, "/v3/kv/put", own, "POST", PUT)[0] == 200
        assert ask(endpoint, "/v3/watch", own | WEBSOCKET)[0] == 101


def test_a_process_that_waits_to_join(make_cluster, metrics_endpoint):
    cluster = make_cluster(size=1)
    node = cluster.add_node("n2", join=cluster.endpoints, environment={"RAFTKV_LISTEN_METRICS": metrics_endpoint})
    node.start()

    def is_listening():
        with suppress(OSError):
            return ask(metrics_endpoint, "/livez", {})[0] == 200

    wait_until(is_listening, "the ports to be open")
    assert_pages_are_refused(node.client_endpoint)
    assert_pages_are_refused(metrics_endpoint)


def test_allowed_origins_and_names(make_cluster):
    settings = {"RAFTKV_CORS": f"{APP}:443/", "RAFTKV_HOST_WHITELIST": "KV.invalid"}
    endpoint = make_cluster(settings, size=1).start().endpoints
    app = BROWSER | {"Origin": APP, "Host": "kv.invalid:2379"}
    for path, method, body in (
        ("/v3/kv/put", "OPTIONS", None),
        ("/v3/kv/put", "POST", PUT),
        ("/v3/watch", "POST", WATCH),
    ):
        status, headers, _ = ask(endpoint, path, app, method, body)
        assert (status, headers["Access-Control-Allow-Origin"], headers["Vary"]) == (200, APP, "Origin")
        assert "Access-Control-Allow-Credentials" not in headers
    assert {ask(endpoint, path, app, method)[0] for path in OF_THE_CONSOLE for method in METHODS} == {403}
    assert_pages_are_refused(endpoint)


def test_stars_allow_all_but_reading_the_console(make_cluster):
    settings = {"RAFTKV_CORS": "*", "RAFTKV_HOST_WHITELIST": "*"}
    endpoint = make_cluster(settings, size=1).start().endpoints
    page = BROWSER | {"Origin": PAGE, "Host": "other.invalid"}
    for headers in ({}, page, page | {"Origin": "null"}):
        for path, body in (("/v3/kv/put", PUT), ("/v3/watch", WATCH)):
            status, answered, _ = ask(endpoint, path, headers, "POST", body)
            assert (status, answered["Access-Control-Allow-Origin"]) == (200, "*")
    for path in OF_THE_CONSOLE:
        for method in ("GET", "OPTIONS"):
            assert "Access-Control-Allow-Origin" not in ask(endpoint, path, page, method)[1]


def test_with_users_any_name_will_do_but_no_other_origin(make_cluster):
    endpoint = make_cluster({"RAFTKV_ALLOW_INSECURE_PEERS": "true"}, size=1).start().endpoints
    with raftkv.Client(endpoint) as kv:
        kv.user_add("root", "secret")
        kv.user_grant_role("root", "root")
        kv.auth_enable()
    assert ask(endpoint, "/api/v1/keys", BROWSER | {"Host": "kv.invalid"})[0] == 401
    assert_all_routes_refuse(endpoint, {"Origin": PAGE}, "cors")


@pytest.mark.parametrize("method", [b"RKV1", b"PRI"])
def test_a_method_that_looks_like_another_protocol_ends_the_connection(healthy, method):
    """A page chooses the method and the body of its request. Here the body is a put of the native protocol."""
    hello = {"protocol": 1, "cluster_name": None, "session": None, "client": "page"}
    put = msgpack.packb([1, 0, [96, hello]]) + msgpack.packb([2, 0, [1, 0, b"smuggled", b"v", 0, 0]])
    host, port = healthy.leader().client_endpoint.split(":")
    with socket.create_connection((host, int(port)), timeout=20) as connection, suppress(ConnectionResetError):
        connection.sendall(b"%s / HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s" % (method, len(put), put))
        while connection.recv(4096):
            pass
    with raftkv.Client(healthy.endpoints) as kv:
        assert kv.get("smuggled") is None
        with socket.create_connection((host, int(port)), timeout=20) as connection:
            connection.sendall(b"RKV1" + put)
            wait_until(lambda: kv.get("smuggled"), "the same bytes, without the lines of HTTP, to be a put")
        kv.delete("smuggled")


def test_the_id_of_a_queue_or_lock_is_made_from_its_name(healthy):
    with raftkv.Client(healthy.endpoints) as kv, kv.lock("ids:merge"):
        kv.jobs("ids/train").submit("true")
        for route, kind, name in (("queues", "jobs", "ids/train"), ("locks", "lock", "ids:merge")):
            for text in (name, f"{kind}:{name}"):
                made = urlsafe_b64encode(text.encode()).decode().rstrip("=")
                status, _, line = ask(healthy.nodes[0].client_endpoint, f"/api/v1/{route}/{made}", {})
                assert (status, json.loads(line).get("name")) == (200, name)
