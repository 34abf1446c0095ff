"""The client port: protocol detection, the HTTP pages, and the connections that it closes."""

import asyncio
import contextlib
import json
import random
import socket
import struct
from collections.abc import AsyncIterator
from typing import Any, Callable, Coroutine

import msgpack
import pytest
import uvloop

import raftkv
from raftkv.common.limits import DEFAULT_LIMITS, Limits
from raftkv.errors import (
    Diverged,
    MembershipRefused,
    NoQuorum,
    Overloaded,
    PermissionDenied,
    RaftKVError,
    UserEmpty,
)
from raftkv.server.api.status import HealthCheckStats, MemberStatus
from raftkv.server.protocols.client_port import (
    CONNECTIONS_PER_MEASUREMENT,
    SURPLUS_CONNECTIONS_MAX,
    ClientPort,
    build_health_port,
    detect_protocol,
)
from raftkv.server.protocols.http import server as http_server
from raftkv.server.protocols.http.server import PATHS, build_http_server
from raftkv.server.replica.reconfiguration import read_request
from raftkv.server.transport.tls import TlsContexts
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.commands import OK, failure
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import CHANGE_MEMBERS, MEMBERS, STATUS
from tests.support.waiting import eventually
from tests.unit.server.transport.authority import Authority

Run = Callable[[Coroutine[Any, Any, None]], None]


class MemberStatusView:
    """The status view of a fake member."""

    def __init__(self) -> None:
        self.ready = (True, "ok")
        self.is_closing = False
        self.health_checks = HealthCheckStats()
        self.status_fields: dict[str, Any] = {"leader": 7, "takes_writes": True, "cluster_id": 5}
        self.read_errors: dict[bool, RaftKVError] = {}  # by whether a read is serializable

    def status(self) -> dict[str, Any]:
        return {"name": "<n1>", "id": 7, "role": "leader", "errors": ["a & b"]}

    is_applying = False

    def refusal_without_store(self) -> None: ...

    def warnings(self) -> list[str]:
        return []

    def readiness(self) -> tuple[bool, str]:
        return self.ready

    def facts(self) -> MemberStatus:
        return MemberStatus(**{**dict.fromkeys(MemberStatus._fields, 0), "alarms": [], **self.status_fields})

    async def read(self, *, serializable: bool) -> None:
        if serializable in self.read_errors:
            raise self.read_errors[serializable]

    def members(self) -> list[dict[str, Any]]:
        return [{"id": 7, "name": "n1"}]


def metrics_text() -> bytes:
    return b"# TYPE up gauge\nup 1\n"


class Native(asyncio.Protocol):
    """A fake native handler: records what it receives, and echoes it."""

    def __init__(self, made: "list[Native]") -> None:
        made.append(self)
        self.received = b""
        self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: Any = transport

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.transport.write(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True


class PortRig:
    def __init__(self, limits: Limits = DEFAULT_LIMITS, **options: Any) -> None:
        self.natives: list[Native] = []
        self.changes: list[Any] = []
        self.judged: list[Any] = []
        self.refusal: RaftKVError | None = None
        self.view = MemberStatusView()
        http = build_http_server(self.view, metrics_text, self.change_members, self.judge)
        self.port = ClientPort(lambda: Native(self.natives), http, limits, **options)
        self.address: tuple[str, int] = ("", 0)

    async def change_members(self, wanted: Any, caller: Caller) -> list[Any]:
        read_request(wanted)
        self.changes.append(wanted)
        return failure(MembershipRefused("no")) if wanted.get("force") else [OK, {"ids": {}}]

    async def judge(
        self, command: list[Any], authorization: str | None, certificate_name: str, address: str
    ) -> Caller | RaftKVError:
        self.judged.append((command, authorization))
        return self.refusal or ANONYMOUS

    async def connect(self, first_bytes: bytes = b"") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self.address)
        if first_bytes:
            writer.write(first_bytes)
        return reader, writer

    async def ask(self, first_bytes: bytes) -> bytes:
        """Everything that comes back until the end of the connection."""
        reader, writer = await self.connect(first_bytes)
        try:
            return await read_to_end(reader)
        finally:
            writer.close()


async def read_to_end(reader: asyncio.StreamReader) -> bytes:
    received = b""
    with contextlib.suppress(ConnectionError):
        while chunk := await reader.read(65536):
            received += chunk
    return received


@contextlib.asynccontextmanager
async def opened(**options: Any) -> AsyncIterator[PortRig]:
    rig = PortRig(**options)
    host, _, port = (await rig.port.start("127.0.0.1:0")).rpartition(":")
    rig.address = (host, int(port))
    try:
        yield rig
    finally:
        await rig.port.close()


def request(path: str, method: str = "GET", headers: str = "Connection: close\r\n", body: str = "") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: n1\r\n{headers}\r\n{body}".encode()


def parts(answer: bytes) -> tuple[int, dict[str, str], bytes]:
    """Status, headers, body."""
    head, _, body = answer.partition(b"\r\n\r\n")
    status_line, *header_lines = head.decode().split("\r\n")
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in header_lines)}
    return int(status_line.split()[1]), headers, body


# Recognition.


@pytest.mark.parametrize(
    ("first_bytes", "protocol"),
    [
        (b"", ""),
        (b"R", ""),
        (b"RKV", ""),
        (b"RKV1", "native"),
        (b"RKV1\x93\x01", "native"),
        (b"RKV2", None),
        (b"P", ""),
        (b"PRI * HT", ""),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "http/2"),
        (b"PUT /", "http/1.1"),
        (b"PATCH", ""),
        (b"G", ""),
        (b"GET / HTTP", "http/1.1"),
        (b"TRACE /", "http/1.1"),
        (b"get /", None),
        (b"\x16\x03\x01", None),
        (b"\x00", None),
    ],
)
def test_recognition(first_bytes: bytes, protocol: str | None) -> None:
    assert detect_protocol(first_bytes) == protocol


def test_the_native_handler_gets_every_byte(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            reader, writer = await rig.connect(b"RKV1hello")
            assert await reader.readexactly(9) == b"RKV1hello"
            writer.write(b" again")
            assert await reader.readexactly(6) == b" again"
            assert rig.natives[0].received == b"RKV1hello again"
            writer.close()
            await eventually(lambda: rig.natives[0].lost)
            assert rig.port.connections_open == 0

    run(scenario())


def test_first_bytes_that_come_one_by_one(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            reader, writer = await rig.connect()
            for byte in b"RKV1":
                assert rig.natives == []
                writer.write(bytes((byte,)))
                await writer.drain()
                await asyncio.sleep(0)
            assert await reader.readexactly(4) == b"RKV1"
            writer.close()
            answer = b""
            reader, writer = await rig.connect()
            for byte in request("/livez"):
                writer.write(bytes((byte,)))
                await writer.drain()
                await asyncio.sleep(0)
            answer = await read_to_end(reader)
            writer.close()
            assert parts(answer)[0] == 200

    run(scenario())


# HTTP on a real socket.


@pytest.mark.parametrize(
    ("path", "method", "command"),
    [
        ("/", "GET", [STATUS]),
        ("/status", "GET", [STATUS]),
        ("/members", "GET", [MEMBERS]),
        ("/members", "POST", [CHANGE_MEMBERS, {}]),
    ],
)
def test_pages_beyond_health_need_a_login(run: Run, path: str, method: str, command: list[Any]) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            extra = (
                "Connection: close\r\nAuthorization: Basic YQ==\r\nContent-Type: application/json\r\nContent-Length: "
                "2\r\n"
            )
            for refusal, expected in ((UserEmpty(), 401), (PermissionDenied(), 403)):
                rig.refusal = refusal
                status, headers, body = parts(await rig.ask(request(path, method, extra, "{}")))
                assert status == expected
                assert ("www-authenticate" in headers) == (expected == 401), "browsers ask for a name"
                assert json.loads(body)["code"] == refusal.code
            assert rig.judged == [(command, "Basic YQ==")] * 2
            assert rig.changes == []
            for open_path in ("/livez", "/readyz", "/health", "/metrics", "/version"):
                assert parts(await rig.ask(request(open_path)))[0] == 200

    run(scenario())


def test_pages(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            expected = {
                "/livez": ("text/plain; charset=utf-8", b"ok\n"),
                "/readyz": ("text/plain; charset=utf-8", b"ok\n"),
                "/health": ("text/plain; charset=utf-8", b'{"health":"true","reason":""}'),
                "/metrics": ("text/plain; version=1.0.0; charset=utf-8", b"# TYPE up gauge\nup 1\n"),
            }
            for path, (content_type, body) in expected.items():
                status, headers, got = parts(await rig.ask(request(path)))
                assert (status, got) == (200, body), path
                assert headers["content-type"].split(";")[0] == content_type.split(";")[0], path
                assert headers["server"] == "raftkv", "no versions of what it is made of"
            status, _, body = parts(await rig.ask(request("/status")))
            assert (status, json.loads(body)) == (200, rig.view.status())
            _, headers, body = parts(await rig.ask(request("/version")))
            assert (headers["content-type"], body[-1:]) == ("application/json", b"}"), "as etcd's"
            page = json.loads(body)
            assert (page["etcdserver"][:4], page["etcdcluster"], page["raftkv"]) == (
                "3.7.",
                "3.7.0",
                raftkv.__version__,
            )
            rig.view.status_fields["cluster_id"] = 0
            assert json.loads(parts(await rig.ask(request("/version")))[2])["etcdcluster"] == "not_decided"

    run(scenario())


def test_a_port_for_health_and_metrics_alone(run):
    async def scenario():
        port = build_health_port(MemberStatusView(), metrics_text, DEFAULT_LIMITS)
        rig = PortRig()
        rig.port = port
        host, _, number = (await port.start("127.0.0.1:0")).rpartition(":")
        rig.address = host, int(number)
        for path in ("/livez", "/readyz", "/readyz/ready", "/health", "/metrics", "/version"):
            assert parts(await rig.ask(request(path)))[0] == 200, path
        for path in ("/", "/status", "/members", "/console/", "/api/v1/keys", "/v3/kv/range"):
            assert parts(await rig.ask(request(path)))[0] == 404, path
        assert parts(await rig.ask(request("/livez", "POST")))[0] == 405
        assert b"only health checks and metrics" in await rig.ask(b"RKV1")
        await port.close()

    run(scenario())


def test_the_index_is_escaped_and_points_everywhere(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            status, headers, body = parts(await rig.ask(request("/")))
            assert (status, headers["content-type"]) == (200, "text/html; charset=utf-8")
            assert b"<h1>raftkv member &lt;n1&gt;</h1>" in body
            assert b"a &amp; b" in body
            for path in PATHS:
                assert path == "/" or f'href="{path}"'.encode() in body

    run(scenario())


def test_a_membership_change_needs_the_json_content_type(run: Run) -> None:
    def post(body: bytes, kind: str = "application/json") -> bytes:
        head = f"POST /members HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Type: {kind}\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    async def scenario() -> None:
        async with opened() as rig:
            status, _, body = parts(await rig.ask(post(b'{"remove": ["n3"]}')))
            assert (status, json.loads(body)) == (200, {"ids": {}})
            assert rig.changes == [{"remove": ["n3"]}]
            for sent, kind, expected in (
                (b'{"remove": ["n3"]}', "text/plain", (415, "unsupported")),
                (b'{"remove": ', "application/json", (400, "invalid_request")),
                (b'{"other": 1}', "application/json", (400, "invalid_request")),
                (b'["' + b"x" * 70_000 + b'"]', "application/json", (400, "invalid_request")),
                (b'{"force": true}', "application/json", (409, "membership_refused")),
            ):
                status, _, body = parts(await rig.ask(post(sent, kind)))
                assert (status, json.loads(body)["code"]) == expected, sent[:40]

    run(scenario())


def test_checks_are_listed_alone_or_left_out(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            good, bad = "[+]{} ok\n", "[-]{} failed: {}\n"
            livez = good.format("serializable_read")
            readyz = [
                good.format(name) for name in ("data_corruption", "serializable_read", "linearizable_read", "ready")
            ]
            learner = good.format("non_learner")
            unknown = "warn: some health checks cannot be excluded: no matches for 'x'\n"
            not_linearizable = bad.format("linearizable_read", "no quorum")
            rig.view.read_errors = {}
            for path, status, body in (
                ("/livez?verbose", 200, livez + "ok\n"),
                ("/livez/serializable_read?verbose", 200, livez + "ok\n"),
                ("/readyz?verbose", 200, "".join(readyz) + "ok\n"),
                ("/readyz/non_learner?verbose", 200, learner + "ok\n"),
                (
                    "/readyz?verbose&exclude=ready&exclude=x",
                    200,
                    "".join(readyz[:3]) + "[+]ready excluded: ok\n" + unknown + "ok\n",
                ),
            ):
                answer = parts(await rig.ask(request(path)))
                assert (answer[0], answer[2].decode()) == (status, body), path
            rig.view.read_errors = {False: NoQuorum("no quorum")}
            rig.view.ready = (False, "no <leader>")
            rig.view.status_fields |= {"is_learner": True, "alarms": [(9, CORRUPT)]}
            for path, status, body in (
                ("/livez", 200, "ok\n"),
                (
                    "/readyz",
                    503,
                    bad.format("data_corruption", "alarm activated: CORRUPT")
                    + readyz[1]
                    + not_linearizable
                    + bad.format("ready", "no <leader>"),
                ),
                ("/readyz/linearizable_read", 503, not_linearizable),
                ("/readyz/non_learner", 503, bad.format("non_learner", "this member has no vote")),
                ("/readyz?exclude=data_corruption&exclude=linearizable_read&exclude=ready", 200, "ok\n"),
            ):
                answer = parts(await rig.ask(request(path)))
                assert (answer[0], answer[2].decode()) == (status, body), path
            for path in ("/livez/", "/livez/x", "/livez/linearizable_read", "/readyz/ready/x", "/readyz/non_learner/"):
                assert parts(await rig.ask(request(path)))[0] == 404, path
            assert rig.view.health_checks.results["readyz", "ready"] is False
            assert rig.view.health_checks.counts["readyz", "linearizable_read", False] == 2
            assert b"not ready: no &lt;leader&gt;" in await rig.ask(request("/"))

    run(scenario())


def test_livez_passes_while_a_snapshot_is_installed_and_fails_when_reads_fail(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            rig.view.read_errors = {True: Overloaded("this member is taking in a snapshot")}
            assert parts(await rig.ask(request("/livez")))[0] == 200
            assert parts(await rig.ask(request("/readyz")))[0] == 503
            rig.view.read_errors = {True: Diverged("another store")}
            assert parts(await rig.ask(request("/livez")))[2] == b"[-]serializable_read failed: another store\n"

    run(scenario())


def test_livez_waits_for_no_read_while_a_large_entry_is_applied(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            rig.view.is_applying, rig.view.read_errors = True, {True: Diverged("no read is made")}
            assert parts(await rig.ask(request("/livez")))[0] == 200

    run(scenario())


def test_health_equals_etcds(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            view = rig.view

            async def ask(query: str = "") -> str:
                status, _, body = parts(await rig.ask(request(f"/health{query}")))
                page = json.loads(body)
                assert page["health"] == ("true" if status == 200 else "false")
                assert (status == 200) == (page["reason"] == "")
                return str(page["reason"])

            assert await ask() == ""
            view.status_fields["alarms"] = [(9, NOSPACE), (8, CORRUPT)]
            assert await ask() == "ALARM NOSPACE"
            assert await ask("?exclude=NOSPACE") == "ALARM CORRUPT"
            assert await ask("?exclude=NOSPACE&exclude=CORRUPT") == ""
            view.status_fields |= {"alarms": [], "takes_writes": False}
            assert await ask() == "ALARM NOSPACE", "its disk is full"
            view.status_fields |= {"takes_writes": True, "leader": 0}
            view.read_errors = {False: NoQuorum("no quorum")}
            assert await ask() == "RAFT NO LEADER"
            assert await ask("?serializable=true") == ""
            view.status_fields["leader"] = 7
            assert await ask() == "RANGE ERROR:no quorum"
            view.read_errors = {True: Overloaded("busy")}
            assert await ask("?serializable=true") == "RANGE ERROR:busy"
            assert (view.health_checks.healthy, view.health_checks.unhealthy) == (3, 6)

    run(scenario())


def test_head_other_methods_and_unknown_paths(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            for path in PATHS:
                status, headers, body = parts(await rig.ask(request(path, "HEAD")))
                assert (status, body) == (200, b""), path
                assert int(headers["content-length"]) > 0
                methods = ("PUT", "DELETE", "PATCH", "POST" if path != "/members" else "OPTIONS")
                for method in methods:
                    status, headers, body = parts(await rig.ask(request(path, method)))
                    assert status == 405
                    assert headers["allow"] == "GET, HEAD" + ("" if "POST" in methods else ", POST")
                    assert json.loads(body)["code"] == "method_not_allowed"
            status, _, body = parts(await rig.ask(request("/nothing/here?x=1")))
            assert (status, json.loads(body)["code"]) == (404, "not_found")

    run(scenario())


def test_a_page_that_breaks_shows_no_traceback(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            rig.view.ready = None
            status, _, body = parts(await rig.ask(request("/readyz")))
            assert (status, json.loads(body)["code"]) == (500, "internal")
            assert b"Traceback" not in body
            assert "cannot answer /readyz" in caplog.text
            assert parts(await rig.ask(request("/livez")))[0] == 200

    run(scenario())


def test_keep_alive_and_pipelining(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            answer = await rig.ask(request("/livez", headers="") + request("/version", headers="") + request("/livez"))
            assert answer.count(b"HTTP/1.1 200 OK") == 3

    run(scenario())


@pytest.mark.parametrize(
    "broken",
    [
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET / HTTP/1.1\r\nbroken header\r\n\r\n",
        b"GET / HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"GET / HTTP/1.1\r\nX: " + b"x" * 70_000 + b"\r\n\r\n",
        b"GET /" + b"x" * 70_000,
        b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n",
    ],
    ids=range(6),
)
def test_broken_http_is_answered_in_json_without_a_traceback(
    run: Run, caplog: pytest.LogCaptureFixture, broken: bytes
) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            status, headers, body = parts(await rig.ask(broken))
            assert status == 400
            assert headers["content-type"].startswith("application/json")
            assert json.loads(body)["code"] == "bad_request"
            assert "Traceback" not in caplog.text

    run(scenario())


@pytest.mark.slow
def test_an_unwanted_body_is_bounded(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            reader, writer = await rig.connect(request("/livez", "POST", headers="Content-Length: 100000000000\r\n"))
            with contextlib.suppress(ConnectionError):
                while not reader.at_eof() and not writer.is_closing():
                    writer.write(b"x" * 65536)
                    await writer.drain()
                    if b"405" in await reader.read(65536):
                        break
            await read_to_end(reader)
            writer.close()
            await eventually(lambda: rig.port.connections_open == 0)

    run(scenario())


# What is closed.


def test_http2_is_refused_with_a_goaway(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            answer = await rig.ask(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
            assert answer.startswith(b"\x00\x00\x00\x04\x00\x00\x00\x00\x00")
            goaway = answer[9:]
            assert goaway[3] == 7
            assert goaway[13:17] == (13).to_bytes(4, "big")
            assert b"not served" in goaway
            assert len(goaway) == 9 + int.from_bytes(goaway[:3], "big")

    run(scenario())


def test_http2_has_its_own_handler(run: Run) -> None:
    async def scenario() -> None:
        made: list[Native] = []

        class Http2Server:
            def __call__(self) -> Native:
                return Native(made)

            def __len__(self) -> int:
                return 0  # it is falsy, and must be used nevertheless

            async def begin_shutdown(self) -> None: ...

        async with opened(http2_server=Http2Server()) as rig:
            reader, writer = await rig.connect(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert await reader.readexactly(24) == b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            writer.close()
            await eventually(lambda: made[0].lost)

    run(scenario())


def test_random_bytes_end_their_connection_and_nothing_else(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            garbage = [
                b"\x16\x03\x01\x02\x00\x01",
                b"\x00" * 9,
                b"RKV9",
                b"SSH-2.0-x\r\n",
                *(b"\xfe" + random.randbytes(99),) * 5,
            ]
            for first_bytes in garbage:
                assert await rig.ask(first_bytes) == b""
            assert rig.port.connections_unrecognized == len(garbage)
            assert parts(await rig.ask(request("/livez")))[0] == 200
            assert rig.natives == []

    run(scenario())


@pytest.mark.slow
def test_half_open_and_slow_connections_end_at_the_deadline(run: Run) -> None:
    async def scenario() -> None:
        async with opened(first_bytes_deadline_ms=200) as rig:
            started = asyncio.get_running_loop().time()
            for first_bytes in (b"", b"RK", b"GET / HTTP/1.1\r\nHost: n1\r\nX: "):
                reader, writer = await rig.connect(first_bytes)
                assert await read_to_end(reader) == b""
                writer.close()
            assert asyncio.get_running_loop().time() - started >= 0.55
            assert rig.port.connections_unrecognized == 3
            reader, writer = await rig.connect(b"RKV1")
            await reader.readexactly(4)
            loop = asyncio.get_running_loop()
            after_deadline = loop.create_future()
            loop.call_later(0.3, after_deadline.set_result, None)
            await after_deadline
            writer.write(b"still here")
            assert await reader.readexactly(10) == b"still here"
            writer.close()

    run(scenario())


def test_refused_clients_are_told_why_and_health_checks_are_served(run: Run) -> None:
    """An orchestrator would restart a member whose health check is refused, and disconnect all its clients."""

    async def scenario() -> None:
        async with opened(limits=Limits(client_connections_max=1)) as rig:
            reader, writer = await rig.connect(b"RKV1")
            await reader.readexactly(4)
            for path in ("/livez", "/readyz", "/metrics"):
                assert parts(await rig.ask(request(path)))[0] == 200, path
            status, _, body = parts(await rig.ask(request("/status")))
            assert status == 503 and json.loads(body)["error"] == "overloaded"
            assert b"1 client connections" in await rig.ask(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            writer.close()

    run(scenario())


def test_while_memory_is_short_new_clients_are_told_so(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            rig.port.shortage = lambda: Overloaded("short of memory")
            assert "short of memory" in str(msgpack.unpackb(await rig.ask(b"RKV1")))
            assert parts(await rig.ask(request("/livez")))[0] == 200
            rig.port.shortage = lambda: None
            assert parts(await rig.ask(request("/status")))[0] == 200

    run(scenario())


def test_a_crowd_of_clients_is_refused_without_waiting_for_the_next_check_of_memory(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:

            def measure_memory() -> None:
                rig.port.shortage = lambda: Overloaded("short of memory")

            rig.port.measure_memory = measure_memory
            ends = [await rig.connect(b"RKV1") for _ in range(CONNECTIONS_PER_MEASUREMENT)]
            assert "short of memory" in str(msgpack.unpackb(await rig.ask(b"RKV1")))
            for _, writer in ends:
                writer.close()

    run(scenario())


def test_silent_connections_above_the_limit_are_bounded(run: Run) -> None:
    async def scenario() -> None:
        async with opened(limits=Limits(client_connections_max=1), first_bytes_deadline_ms=60_000) as rig:
            ends = [await rig.connect() for _ in range(1 + SURPLUS_CONNECTIONS_MAX + 3)]
            for reader, _ in ends[-3:]:
                assert await read_to_end(reader) == b""
            for _, writer in ends:
                writer.close()

    run(scenario())


def test_connections_are_bounded(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with opened(limits=Limits(client_connections_max=3)) as rig:
            ends = [await rig.connect(b"RKV1") for _ in range(3)]
            for reader, _ in ends:
                await reader.readexactly(4)
            for _ in range(5):
                request_id, answer = msgpack.unpackb(await rig.ask(b"RKV1"))
                assert request_id == 0 and answer[1] == "overloaded" and "3 client connections" in str(answer)
            assert (rig.port.connections_open, rig.port.connections_refused) == (3, 5)
            assert caplog.text.count("refused a client connection") == 1
            ends[0][1].close()
            await eventually(lambda: rig.natives[0].lost)
            reader, writer = await rig.connect(b"RKV1")
            assert await reader.readexactly(4) == b"RKV1", "a closed connection frees its place"
            for _, open_writer in (*ends, (reader, writer)):
                open_writer.close()
            await eventually(lambda: all(native.lost for native in rig.natives))

    run(scenario())


@pytest.mark.slow
def test_ended_connections_are_not_kept(run: Run) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            for _ in range(300):
                await rig.ask(b"\x00")
            assert len(rig.port._transports) <= 64
            assert not rig.port.detectors
            assert rig.port.connections_open == 0
            assert rig.port.connections_accepted == 300

    run(scenario())


@pytest.fixture
def patient_stop(monkeypatch):
    """A member that stops waits an hour for the next request, until the returned function restores the real time."""
    real_s = http_server.NEXT_REQUEST_S
    monkeypatch.setattr(http_server, "NEXT_REQUEST_S", 3600.0)
    monkeypatch.setattr(http_server, "FINISH_S_MAX", 3600.0)
    return lambda: monkeypatch.setattr(http_server, "NEXT_REQUEST_S", real_s)


@pytest.mark.slow
def test_a_member_that_stops_accepts_nothing_new_and_answers_what_it_has(run: Run, patient_stop) -> None:
    async def scenario() -> None:
        async with opened() as rig:
            kept = await rig.connect(request("/livez", headers=""))
            assert b"200 OK" in await kept[0].readuntil(b"ok\n")
            idle = await rig.connect(request("/livez", headers=""))
            assert b"200 OK" in await idle[0].readuntil(b"ok\n")
            recent = await rig.connect(request("/livez", headers=""))
            assert b"200 OK" in await recent[0].readuntil(b"ok\n")
            native = await rig.connect(b"RKV1")
            await native[0].readexactly(4)
            with socket.create_connection(rig.address) as waiting:  # accepted by the kernel only
                rig.view.is_closing = True
                await rig.port.begin_shutdown()
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(rig.address)
                reader, writer = await asyncio.open_connection(sock=waiting)
                writer.write(request("/livez", headers=""))
                assert parts(await read_to_end(reader))[:1] == (200,)
                writer.close()
            kept[1].write(request("/livez", headers=""))
            status, headers, _ = parts(await read_to_end(kept[0]))
            assert (status, headers["connection"]) == (200, "close"), "the next request goes elsewhere"
            native[1].write(b"served")
            assert await native[0].readexactly(6) == b"served"
            finishing = asyncio.create_task(rig.port.finish_calls())
            await asyncio.sleep(0.05)
            recent[1].write(request("/livez", headers=""))
            assert parts(await read_to_end(recent[0]))[:1] == (200,), "what its client sends meanwhile is not lost"
            patient_stop()
            assert await read_to_end(idle[0]) == b""
            await finishing
            for _, one in (kept, idle, recent, native):
                one.close()

    run(scenario())


@pytest.mark.usefixtures("patient_stop")
@pytest.mark.parametrize("sent_before", [0, len("GET /livez")], ids=["nothing", "half a head"])
@pytest.mark.parametrize("is_accepted", [True, False], ids=["accepted", "in the backlog"])
def test_a_member_that_stops_waits_for_the_first_request_of_a_new_connection(run, is_accepted, sent_before):
    """Its client may come from another member that has just stopped."""

    async def scenario():
        async with opened() as rig:
            with socket.create_connection(rig.address) as new:
                new.sendall(request("/livez")[:sent_before])
                await eventually(lambda: not is_accepted or rig.port.connections_open)
                await rig.port.begin_shutdown()
                finishing = asyncio.create_task(rig.port.finish_calls())
                await asyncio.sleep(0.05)
                assert not finishing.done()
                new.sendall(request("/livez")[sent_before:])
                await finishing
                assert parts(new.recv(1000, socket.MSG_DONTWAIT))[0] == 200

    run(scenario())


@pytest.mark.usefixtures("patient_stop")
def test_a_member_that_stops_waits_for_a_tls_handshake(run, tmp_path):
    contexts = TlsContexts(Authority(tmp_path).files("localhost"))

    async def scenario():
        async with opened(tls=contexts) as rig:
            reader, writer = await rig.connect()
            await rig.port.begin_shutdown()
            finishing = asyncio.create_task(rig.port.finish_calls())
            await asyncio.sleep(0.05)
            assert not finishing.done()
            await writer.start_tls(contexts.client(), server_hostname="localhost")
            writer.write(request("/livez"))
            assert parts(await read_to_end(reader))[0] == 200
            writer.close()
            await finishing

    run(scenario())


@pytest.mark.slow
def test_a_silent_connection_does_not_keep_a_member_from_stopping(run):
    async def scenario():
        async with opened(first_bytes_deadline_ms=3_600_000) as rig:
            with socket.create_connection(rig.address):
                await rig.port.begin_shutdown()
                await rig.port.finish_calls()
                assert rig.port.connections_open == 1

    run(scenario())


def test_a_member_that_stops_reads_the_body_of_a_request_whose_handler_has_not_started(run):
    async def scenario():
        async with opened() as rig:
            reader, writer = await rig.connect()
            await eventually(lambda: rig.port.connections_open)
            (transport,) = rig.port._transports
            body = json.dumps({"remove": ["n2"]})
            headers = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nConnection: close\r\n"
            # The head arrives in the same iteration of the event loop in which the shutdown looks for idle connections.
            transport.get_protocol().data_received(request("/members", "POST", headers))
            asyncio.get_running_loop().call_later(0.02, writer.write, body.encode())
            await rig.port.finish_calls()
            assert rig.changes == [{"remove": ["n2"]}]
            assert parts(await read_to_end(reader))[0] == 200
            writer.close()

    run(scenario())


def test_close_ends_every_connection(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """No connection has a request or output, so nothing waits for the deadline of closing."""
    monkeypatch.setattr("raftkv.server.protocols.client_port.CLOSE_DEADLINE_S", 3600.0)

    async def scenario() -> None:
        rig = PortRig()
        host, _, port = (await rig.port.start("127.0.0.1:0")).rpartition(":")
        rig.address = (host, int(port))
        native = await rig.connect(b"RKV1")
        await native[0].readexactly(4)
        idle_http = await rig.connect(request("/livez", headers=""))
        assert b"200 OK" in await idle_http[0].readuntil(b"ok\n")
        silent = await rig.connect()
        half = await rig.connect(b"GET / HT")
        await eventually(lambda: rig.port.connections_open == 4)
        await rig.port.close()
        for reader, writer in (native, idle_http, silent, half):
            assert await read_to_end(reader) == b""
            writer.close()
        with pytest.raises(OSError, match=r"refused|failed"):
            await rig.connect()
        assert rig.natives[0].lost

    run(scenario())


# Many clients connect at once.


async def iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


def crowd(rig: PortRig, count: int, stack: contextlib.ExitStack) -> list[socket.socket]:
    """Connections that wait in the listen backlog, because the event loop does not run meanwhile."""
    return [stack.enter_context(socket.create_connection(rig.address, timeout=30)) for _ in range(count)]


def test_a_crowd_is_served_within_a_few_iterations_of_the_event_loop(run):
    async def scenario():
        async with opened() as rig:
            with contextlib.ExitStack() as stack:
                for gone in crowd(rig, 20, stack):
                    gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    gone.close()
                clients = crowd(rig, 100, stack)
                for client in clients:
                    client.sendall(b"RKV1")
                await iterations(20)
                transports = [native.transport for native in rig.natives]
                assert {each.get_extra_info("peername") for each in transports} == {c.getsockname() for c in clients}
                for transport in transports:
                    assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    run(scenario())


def test_a_crowd_begins_its_tls_handshakes_within_a_few_iterations(run, tmp_path):
    contexts = TlsContexts(Authority(tmp_path).files("localhost"))

    async def scenario():
        async with opened(tls=contexts) as rig:
            with contextlib.ExitStack() as stack:
                for client in crowd(rig, 100, stack):
                    client.sendall(request("/livez"))  # Each handshake fails at once, and is counted.
                await iterations(40)
                assert rig.port.connections_unrecognized == 100

    run(scenario())


def test_a_crowd_is_not_accepted_in_batches_beyond_the_connection_limit():
    async def scenario():
        async with opened(limits=Limits(client_connections_max=10)) as rig:
            with contextlib.ExitStack() as stack:
                crowd(rig, 100, stack)
                await iterations(10)
                assert rig.port.connections_open == 10
                assert rig.port.connections_refused <= 10

    uvloop.run(scenario())


def test_closing_the_port_closes_a_crowd_that_is_being_accepted(tmp_path):
    async def scenario():
        with contextlib.ExitStack() as stack:
            async with opened(tls=TlsContexts(Authority(tmp_path).files("localhost"))) as rig:
                crowd(rig, 20, stack)
                await iterations(1)
            assert asyncio.all_tasks() == {asyncio.current_task()}

    uvloop.run(scenario())
