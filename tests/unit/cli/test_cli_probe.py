"""The minimal HTTP client, `raftkv health` and `raftkv lock --queue`, against servers with fixed responses."""

import json
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from raftkv.errors import InvalidRequest
from raftkv_cli.commands import health
from raftkv_cli.connection.probe import ProbeReply, probe

TIMEOUT_SECONDS = 10.0
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


class Server:
    """Answers every connection with the same bytes, in pieces of one byte when `slowly`."""

    def __init__(self, answer: bytes, *, slowly: bool = False, before_answer=lambda: None) -> None:
        self._before_answer = before_answer
        self._answer = answer
        self._slowly = slowly
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.requests: list[bytes] = []
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            with connection:
                request = connection.recv(4096)
                if not request:
                    return
                self.requests.append(request)
                self._before_answer()
                step = 1 if self._slowly else len(self._answer) or 1
                for start in range(0, len(self._answer), step):
                    connection.sendall(self._answer[start : start + step])

    def close(self) -> None:
        host, _, port = self.endpoint.rpartition(":")
        socket.create_connection((host, int(port))).close()  # a connection without a request ends the thread
        self._thread.join()
        self._listener.close()


@pytest.fixture
def servers():
    made: list[Server] = []
    yield made
    for server in made:
        server.close()


def test_the_request_and_the_reply(servers):
    servers.append(
        Server(b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain\r\n\r\nno\nleader\n", slowly=True)
    )
    reply = probe(servers[0].endpoint, "/readyz", TIMEOUT_SECONDS)
    assert (reply.status, reply.text, reply.ok) == (503, "no\nleader\n", False)
    assert servers[0].requests[0].startswith(b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1:")
    assert b"Connection: close" in servers[0].requests[0]


@pytest.mark.parametrize(
    "answer", [b"", b"RKV1 is not http", b"HTTP/1.1", b"HTTP/1.1 yes\r\n\r\n", b"HTTP/1.1 xyz OK\r\n\r\n"]
)
def test_a_response_that_is_not_http_is_reported(servers, answer):
    servers.append(Server(answer))
    reply = probe(servers[0].endpoint, "/readyz", TIMEOUT_SECONDS)
    assert (reply.status, reply.ok) == (0, False)
    assert "is not HTTP" in reply.text


def test_a_response_that_is_too_large_is_not_cut_short_in_silence(servers, monkeypatch):
    monkeypatch.setattr("raftkv_cli.connection.probe.REPLY_BYTES_MAX", 1000)
    servers.append(Server(b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 1000))
    reply = probe(servers[0].endpoint, "/api/v1/locks", TIMEOUT_SECONDS)
    assert (reply.status, reply.text) == (0, "the response has reached the limit of 1,000 bytes")


@pytest.mark.parametrize(
    ("rest", "status", "text"),
    [
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n", 200, "ok"),
        (b"Content-Length: 2\r\n\r\nok", 200, "ok"),
        (b"Content-Length: 0\r\n\r\n", 200, ""),
        (b"Content-Length: 9\r\n\r\nok", 0, "the connection was closed in the middle of the response"),
    ],
)
def test_a_body_is_read_as_its_headers_say(servers, rest, status, text):
    servers.append(Server(b"HTTP/1.1 200 OK\r\n" + rest))
    assert probe(servers[0].endpoint, "/readyz", TIMEOUT_SECONDS)[:2] == (status, text)


def test_a_silent_server_times_out():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        reply = probe(f"127.0.0.1:{silent.getsockname()[1]}", "/readyz", 0.05)
    assert (reply.status, reply.text) == (0, "no answer within 0.05 s")


@pytest.mark.parametrize(
    "start",
    [b"HTTP/1.1 200 ", b"HTTP/1.1 200 OK\r\nA: ", b"HTTP/1.1 200 OK\r\n\r\n", CHUNKED + b"1;"],
    ids=["status", "header", "body", "chunk"],
)
def test_a_response_that_drips_for_ever_times_out(start):
    """It would take ten minutes to reach a limit of length."""

    def drip():
        with listener.accept()[0] as connection, suppress(OSError):
            connection.sendall(start)
            while not has_returned.wait(0.01):
                connection.sendall(b"x")

    has_returned = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        threads.submit(drip)
        reply = threads.submit(probe, f"127.0.0.1:{listener.getsockname()[1]}", "/readyz", 0.06)
        try:
            assert reply.result(TIMEOUT_SECONDS)[:2] == (0, "no answer within 0.06 s")
        finally:
            has_returned.set()


@pytest.mark.parametrize("answer", [b"HTTP/1.1 200 OK\r\n\r\n<html>Welcome</html>", b"HTTP/1.1 200 OK\r\nCont"])
def test_another_web_server_is_not_healthy(cli, servers, answer):
    servers.append(Server(answer))
    result = cli("health", "--endpoints", servers[0].endpoint)
    assert (result.code, b"not that of a raftkv member" in result.stdout) == (1, True)


def test_endpoints_are_probed_at_the_same_time(cli, servers):
    """No server answers before all of them have been asked."""
    all_asked = threading.Barrier(10, timeout=60)
    servers += [Server(b"HTTP/1.1 200 OK\r\n\r\nok", before_answer=all_asked.wait) for _ in range(10)]
    endpoints = ",".join(server.endpoint for server in servers)
    result = cli("health", "--endpoints", endpoints, "--timeout", str(TIMEOUT_SECONDS))
    assert result.code == 0
    assert result.stdout.count(b" healthy (") == 10


def test_health_has_a_line_for_a_silent_endpoint(cli):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = cli("health", "--endpoints", f"127.0.0.1:{silent.getsockname()[1]}", "--timeout", "0.05")
    assert (result.code, len(result.stdout.splitlines())) == (4, 1)


def test_health(cli, servers):
    servers += [
        Server(b"HTTP/1.1 200 OK\r\n\r\nok"),
        Server(b"HTTP/1.1 503 Service Unavailable\r\n\r\nno\nleader\n"),
    ]
    ready, unready = (server.endpoint for server in servers)
    with socket.create_server(("127.0.0.1", 0)) as closing:
        nobody = f"127.0.0.1:{closing.getsockname()[1]}"
    healthy = cli("health", "--endpoints", ready)
    assert healthy.code == 0
    assert healthy.stdout.startswith(f"{ready} healthy (".encode())
    some = cli("health", "--endpoints", f"{ready},{unready},{nobody}", "-o", "json")
    assert some.code == 1
    assert [row["health"] for row in some.document] == ["healthy", "not ready", "unreachable"]
    assert [row["reason"] for row in some.document] == [None, "no leader", "connection refused"]
    assert cli("health", "--endpoints", unready).code == 1
    assert cli("health", "--endpoints", nobody).code == 4
    assert len(cli("health", "--endpoints", f"{ready},{nobody}", "-o", "table").stdout.splitlines()) == 3


@pytest.fixture
def ready_cluster(fake_cluster, monkeypatch):
    """Its members speak only the native protocol, so this answers /readyz for them."""
    monkeypatch.setattr(health, "probe", lambda *arguments: ProbeReply(200, "ok", 0.0))
    return fake_cluster


@pytest.mark.parametrize(("name", "code"), [("prod", 0), ("dev", 1)])
def test_health_checks_the_name_of_the_cluster_without_a_login(cli, ready_cluster, name, code):
    ready_cluster.passwords = {"root": "secret"}
    result = cli("health", "--endpoints", ready_cluster.members[0].address, "--cluster-name", name, "-o", "json")
    assert (result.code, result.stderr) == (code, "")
    assert ("wants cluster 'dev', this is 'prod'" in str(result.document[0]["reason"])) == bool(code)


@pytest.mark.parametrize("options", [(), ("--cluster-name", "prod")])
@pytest.mark.parametrize("other", range(3))
def test_no_endpoint_is_healthy_if_they_serve_two_clusters(cli, ready_cluster, other, options):
    ready_cluster.members[other].cluster_id = 0xB2
    result = cli("health", "--endpoints", ready_cluster.endpoints, "-o", "json", *options)
    assert (result.code, [row["healthy"] for row in result.document]) == (1, [False] * 3)
    assert all(f"{ready_cluster.members[other].address} to b2" in row["reason"] for row in result.document)


@pytest.mark.parametrize("cluster_id", [77, 0], ids=["the same cluster", "none yet"])
def test_the_members_of_one_cluster_are_healthy(cli, ready_cluster, cluster_id):
    ready_cluster.members[1].cluster_id = cluster_id
    result = cli("health", "--endpoints", ready_cluster.endpoints)
    assert (result.code, result.stdout.count(b" healthy ("), result.stderr) == (0, 3, "")


def test_clusters_with_different_names_can_be_checked_together(cli, ready_cluster):
    ready_cluster.members[1].cluster_id = 0xB2
    ready_cluster.members[1].cluster_name = "dev"
    result = cli("health", "--endpoints", ready_cluster.endpoints)
    assert (result.code, result.stdout.count(b" healthy ("), result.stderr) == (0, 3, "")


def test_the_check_of_a_container_opens_no_further_connection(cli, servers):
    servers.append(Server(b"HTTP/1.1 200 OK\r\n\r\nok"))
    assert cli("health", "--endpoints", servers[0].endpoint).code == 0
    assert len(servers[0].requests) == 1


def test_proxies_that_pass_only_http_are_healthy_with_a_warning(cli, servers):
    servers += [Server(b"HTTP/1.1 200 OK\r\n\r\nok") for _ in range(2)]
    result = cli("health", "--endpoints", ",".join(server.endpoint for server in servers))
    assert (result.code, result.stderr.count("its cluster was not checked")) == (0, 2)


@pytest.mark.parametrize(("options", "warnings"), [((), 0), (("--cluster-name", "prod"), 2)])
def test_metrics_ports_get_a_warning_only_if_a_name_should_be_checked(cli, servers, monkeypatch, options, warnings):
    monkeypatch.setattr(health, "greet", lambda *_: InvalidRequest("this port serves only health checks"))
    servers += [Server(b"HTTP/1.1 200 OK\r\n\r\nok") for _ in range(2)]
    result = cli("health", "--endpoints", ",".join(server.endpoint for server in servers), *options)
    assert (result.code, result.stderr.count("\n")) == (0, warnings)


def test_health_shows_a_reason_with_brackets_in_full(cli, servers):
    reason = "ready failed: [::1]:1 does not answer: [SSL: CERTIFICATE_VERIFY_FAILED] unknown CA"
    servers.append(Server(f"HTTP/1.1 503 No\r\n\r\n[+]a ok\n[-]{reason}\n[-]b failed: c\n[!]d\n".encode()))
    (row,) = cli("health", "--endpoints", servers[0].endpoint, "-o", "json").document
    assert (row["reason"], row["warnings"]) == (f"{reason}; b failed: c", ["d"])


def test_a_warning_changes_neither_the_exit_code_nor_the_line_of_health(cli, servers):
    servers.append(Server(b"HTTP/1.1 200 OK\r\n\r\n[+]ready ok\n[!]puts are refused\nok\n"))
    result = cli("health", "--endpoints", servers[0].endpoint)
    assert (result.code, result.stdout.endswith(b" ms)\n")) == (0, True)
    assert ": puts are refused; " in result.stderr


def list_of_locks(*names):
    items = [{"name": name, "kind": "lock", "holders": [], "waiting": 1} for name in names]
    return json.dumps({"complete": True, "items": items, "next": None})


@pytest.mark.parametrize(("options", "seconds"), [((), 5.0), (("--timeout", "30"), 30.0)])
def test_the_list_of_locks_waits_for_a_member_as_long_as_any_request(cli, monkeypatch, options, seconds):
    """A busy member needs more than a second to load its console."""
    timeouts = []

    def answer(endpoint, path, timeout_seconds, *_):
        timeouts.append(timeout_seconds)
        return ProbeReply(200, list_of_locks(), 0.1)

    monkeypatch.setattr("raftkv_cli.connection.console.probe", answer)
    assert cli("lock", "--queue", "-o", "json", *options) == (0, b"[]\n", "")
    assert timeouts == [seconds]


def test_the_list_of_locks_keeps_the_spaces_in_names(cli, servers):
    servers.append(Server(b"HTTP/1.1 404 Not Found\r\n\r\n"))
    servers.append(Server(b"HTTP/1.1 200 OK\r\n\r\n" + list_of_locks("a  b").encode()))
    result = cli("lock", "--queue", "-o", "json", "--endpoints", ",".join(server.endpoint for server in servers))
    assert [lock["name"] for lock in result.document] == ["a  b"]


def test_without_a_list_of_locks_the_error_has_the_reason_of_each_member(cli, servers):
    servers.append(Server(b'HTTP/1.1 401 Unauthorized\r\n\r\n{"message": "wrong\\npassword"}'))
    servers.append(Server(b"HTTP/1.1 502 Bad Gateway\r\n\r\n<html>"))
    with socket.create_server(("127.0.0.1", 0)) as closing:
        nobody = f"127.0.0.1:{closing.getsockname()[1]}"
    refusing, proxy = (server.endpoint for server in servers)
    code, output, error = cli("lock", "--queue", "--endpoints", f"{refusing},{proxy},{nobody}")
    assert (code, output, error.count("\n")) == (1, b"", 1)
    assert f"{refusing}: wrong" in error
    assert f"{proxy}: the response (HTTP status 502)" in error
    assert f"{nobody}: connection refused" in error


def test_a_reason_that_members_share_is_said_once(cli, servers):
    servers += [Server(b'HTTP/1.1 401 Unauthorized\r\n\r\n{"message": "Log in."}') for _ in range(2)]
    first, second = (server.endpoint for server in servers)
    error = cli("lock", "--queue", "--endpoints", f"{first},{second}").stderr
    assert error == f"raftkv lock: no member lists its locks: {first}, {second}: Log in.\n"


def test_etcd_has_no_list_of_locks(cli):
    code, _, error = cli("lock", "--queue", "--endpoints", "etcd://127.0.0.1:1")
    assert (code, "use `raftkv lock NAME --queue`" in error) == (1, True)
