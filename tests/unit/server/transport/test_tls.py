"""TLS of incoming connections, reloading of certificates, and checks of members' certificates."""

import asyncio
import datetime
import os
import socket
import ssl
from pathlib import Path
from typing import Any

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from raftkv.client.tls import Tls, make_context
from raftkv.errors import ConfigError
from raftkv.server.transport import tls
from raftkv.server.transport.listening import accept_pending, listen
from raftkv.server.transport.peer_tls import PeerTls
from raftkv.server.transport.tls import TlsContexts, TlsHandshakes, matches_host
from tests.support.member_loop import Run
from tests.support.waiting import eventually
from tests.unit.server.transport.authority import Authority


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


class Echo(asyncio.Protocol):
    """Echoes what it receives."""

    def __init__(self, made: list["Echo"]) -> None:
        self._made = made
        self.transport: Any = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._made.append(self)

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class Port:
    """A TLS server."""

    def __init__(self, contexts: TlsContexts, handshakes_max: int = 100) -> None:
        self.contexts = contexts
        self.handshakes_max = handshakes_max
        self.made: list[Echo] = []
        self.refused: list[str] = []
        self.port = 0

    async def __aenter__(self) -> "Port":
        self.handshakes = TlsHandshakes(
            self.contexts,
            lambda: Echo(self.made),
            handshakes_max=lambda: self.handshakes_max,
            on_refused=lambda reason, host: self.refused.append(f"{host}: {reason}"),
        )
        (self.server,) = await listen(self.handshakes, ["127.0.0.1:0"], 10)
        self.port = self.server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.server.close()
        for echo in self.made:
            echo.transport.abort()
        await self.handshakes.close()
        assert not self.handshakes.running

    async def ask(self, context: ssl.SSLContext, name: str = "localhost") -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=context, server_hostname=name)
        try:
            writer.write(b"hello")
            return await reader.readexactly(5)
        finally:
            writer.transport.abort()


def test_a_connection_is_encrypted_and_its_protocol_gets_all_data(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        contexts = TlsContexts(authority.files("localhost", common_name="ann"), ("raftkv", "h2"))
        async with Port(contexts) as port:
            client = contexts.client()
            client.set_alpn_protocols(["h2"])
            assert await port.ask(client) == b"hello"
            (echo,) = port.made
            assert echo.transport.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"

    run(scenario())


def test_data_in_one_packet_with_the_end_of_the_handshake_is_not_lost(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        contexts = TlsContexts(authority.files("localhost"))
        async with Port(contexts) as port:
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            tls = contexts.client().wrap_bio(incoming, outgoing, server_hostname="localhost")
            reader, writer = await asyncio.open_connection("127.0.0.1", port.port)
            while True:
                try:
                    tls.do_handshake()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                    incoming.write(await reader.read(65536))
                else:
                    break
            tls.write(b"early")
            writer.write(outgoing.read())  # Finished and data at once
            answer = b""
            async with asyncio.timeout(10):
                while len(answer) < 5:
                    incoming.write(await reader.read(65536))
                    try:
                        answer += tls.read(100)
                    except ssl.SSLWantReadError:
                        continue
            assert answer == b"early"
            writer.transport.abort()

    run(scenario())


def test_a_browser_without_tls_is_told_to_use_https(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        async with Port(TlsContexts(authority.files("localhost"))) as port:
            answer = await plainly(port.port, b"GET / HTTP/1.1\r\nAccept: text/html,*/*\r\n\r\n")
            assert answer.startswith(b"HTTP/1.1 400 ")
            assert b"https://" in answer

    run(scenario())


def test_clients_without_certificate_or_tls_and_hanging_ones_are_distinguished(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        contexts = TlsContexts(authority.files("localhost"))
        async with Port(contexts, handshakes_max=1) as port:
            client = ssl.create_default_context(cafile=authority.ca_file)
            with pytest.raises(ssl.SSLError, match="certificate required"):
                await port.ask(client)
            await eventually(lambda: len(port.refused) == 1, deadline_s=10)
            assert "certificate" in port.refused[0]
            assert await plainly(port.port, b"GET / HTTP/1.1\r\n\r\n") == b""
            await eventually(lambda: len(port.refused) == 2, deadline_s=10)
            assert "http request" in port.refused[1]
            reader, hanging = await asyncio.open_connection("127.0.0.1", port.port)
            await eventually(lambda: len(port.handshakes.running) == 1, deadline_s=10)
            assert await port.ask(contexts.client()) == b"hello", "later clients can connect"
            assert "too many" in port.refused[2]
            assert await read_to_end(reader) == b"", "the oldest handshake is aborted"
            hanging.transport.abort()
            await eventually(lambda: not port.handshakes._aborted, deadline_s=10)
            assert (len(port.handshakes.running), len(port.made), len(port.refused)) == (0, 1, 3), "it is counted once"

    run(scenario())


def test_connections_that_were_made_before_the_end_are_served(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        contexts = TlsContexts(authority.files("localhost"))
        async with Port(contexts) as port:
            with socket.create_connection(("127.0.0.1", port.port)) as sock:  # accepted by the kernel only
                (waiting,) = accept_pending(port.server.sockets[0].fileno(), 10)
                port.server.close()
                await asyncio.get_running_loop().connect_accepted_socket(port.handshakes, waiting)
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(("127.0.0.1", port.port))
                reader, writer = await asyncio.open_connection(
                    sock=sock, ssl=contexts.client(), server_hostname="localhost"
                )
                writer.write(b"hello")
                assert await reader.readexactly(5) == b"hello"
                writer.transport.abort()

    run(scenario())


async def read_to_end(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read()
    except ConnectionError:
        return b""


def test_sessions_are_not_resumed_because_that_skips_the_certificate_check(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        contexts = TlsContexts(authority.files("localhost"))
        async with Port(contexts) as port:
            assert await asyncio.to_thread(resumed, contexts.client(), port.port) is False

    run(scenario())


def resumed(context: ssl.SSLContext, port: int) -> bool | None:
    """Whether a second connection can go on with the session of the first."""
    assert context.maximum_version != ssl.TLSVersion.TLSv1_2, "which resumes by an id that Python cannot turn off"
    session: Any = None
    for _ in range(2):
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as line,
            context.wrap_socket(line, server_hostname="localhost", session=session) as tls,
        ):
            tls.sendall(b"hello")
            assert tls.recv(5) == b"hello"
            session, reused = tls.session, tls.session_reused
    return reused


async def plainly(port: int, data: bytes) -> bytes:
    """What comes back until the other side closes, without the alert that TLS says it with."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    answer = b""
    try:
        while part := await reader.read(100):
            answer += part
    except ConnectionError:
        pass
    writer.transport.abort()
    return b"" if answer.startswith(b"\x15\x03") else answer


def test_new_files_are_used_for_new_connections_and_invalid_ones_are_not(run: Run, authority: Authority) -> None:
    async def scenario() -> None:
        now = [0.0]
        files = authority.files("localhost", asks=False)
        contexts = TlsContexts(files, clock=lambda: now[0])
        async with Port(contexts) as port:
            client = ssl.create_default_context(cafile=authority.ca_file)
            assert await port.ask(client) == b"hello"
            authority.files("other.example", asks=False)
            assert await port.ask(client) == b"hello", "the files are not checked at every connection"
            now[0] += 2
            with pytest.raises(ssl.SSLCertVerificationError):
                await port.ask(client)
            assert await port.ask(client, "other.example") == b"hello"
            authority.spoil(files.cert_file)
            now[0] += 2
            assert await port.ask(client, "other.example") == b"hello"
            assert (contexts.reloads, contexts.reloads_failed) == (1, 1)
            authority.files("localhost", asks=False)
            now[0] += 2
            assert await port.ask(client) == b"hello"

    run(scenario())


def test_a_key_that_becomes_readable_later_is_used_then(authority, monkeypatch, caplog):
    """A change of owner or mode changes no time stamp."""
    now, may_read, read = [0.0], [True], tls._read

    def read_if_allowed(path):
        if not may_read[0]:
            raise ConfigError(f"cannot read {path}: Permission denied")
        return read(path)

    monkeypatch.setattr(tls, "_read", read_if_allowed)
    contexts = TlsContexts(authority.files("localhost"), clock=lambda: now[0])
    first = contexts.not_after
    renewed = trustme.CA().issue_cert("localhost")
    may_read[0] = False
    renewed.private_key_pem.write_to_path(contexts.files.key_file)
    renewed.cert_chain_pems[0].write_to_path(contexts.files.cert_file)
    for _ in range(5):
        now[0] += 2
        contexts.reload_if_changed()
    assert (contexts.reloads, contexts.reloads_failed, contexts.not_after) == (0, 1, first)
    assert caplog.text.count("Permission denied") == 1
    may_read[0] = True
    now[0] += 2
    contexts.reload_if_changed()
    assert contexts.reloads == 1


def test_an_intermediate_ca_can_be_trusted(run, tmp_path):
    async def scenario():
        authority = Authority(tmp_path)
        authority.ca = authority.ca.create_child_ca()
        authority.ca.cert_pem.write_to_path(authority.ca_file)
        contexts = TlsContexts(authority.files("localhost"))
        async with Port(contexts) as port:
            assert await port.ask(contexts.client()) == b"hello"
            files = contexts.files
            assert await port.ask(make_context(Tls(authority.ca_file, files.cert_file, files.key_file))) == b"hello"

    run(scenario())


@pytest.mark.parametrize(("days_before", "warns"), [(15, False), (13, True), (-1, True)])
def test_a_certificate_that_expires_soon_is_logged(
    authority: Authority, caplog: pytest.LogCaptureFixture, days_before: int, warns: bool
) -> None:
    files = authority.files("localhost")
    certificate = x509.load_pem_x509_certificate(Path(files.cert_file).read_bytes())
    end = certificate.not_valid_after_utc.timestamp()
    contexts = TlsContexts(files, wall_clock=lambda: end - days_before * 24 * 3600)
    assert contexts.not_after == end
    assert ("replace the file" in caplog.text) is warns


def test_a_member_that_runs_for_months_warns_each_day(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    files = authority.files("localhost")
    end = x509.load_pem_x509_certificate(Path(files.cert_file).read_bytes()).not_valid_after_utc.timestamp()
    day, now = 24 * 3600.0, [0.0]
    contexts = TlsContexts(files, clock=lambda: now[0], wall_clock=lambda: end - 20 * day + now[0])
    for _ in range(10 * 24):
        now[0] += day / 24
        contexts.reload_if_changed()
    assert [caplog.text.count(f"{path} expires") for path in (files.cert_file, files.ca_file)] == [5, 5]  # same end


SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


def issue(ca, *, host="n1.test", common_name="member", usages=(SERVER, CLIENT), days=(-1, 365)):
    """A certificate and its key as PEM. `days` are its first and last, counted from now."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(
        x509.load_pem_x509_certificate(ca.cert_pem.bytes()).subject,
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)]),
        key.public_key(),
        x509.random_serial_number(),
        *(now + datetime.timedelta(days=day) for day in days),
    )
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    made = builder.sign(serialization.load_pem_private_key(ca.private_key_pem.bytes(), None), hashes.SHA256())
    pem = serialization.Encoding.PEM
    return made.public_bytes(pem), key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


class Renewing:
    """The peer port of a member at n1.test, in virtual time."""

    def __init__(self, authority, **first):
        self.files, self.now = authority.files("unused"), 0.0
        self._write(issue(**{"ca": authority.ca, **first}))
        self.contexts = PeerTls(self.files, "n1.test:2380", "member").contexts
        self.contexts._clock, self.contexts._checked_at = lambda: self.now, 0.0

    def _write(self, pair):
        for path, data in zip(self.files[:2], pair, strict=True):
            Path(f"{path}.new").write_bytes(data)
            os.replace(f"{path}.new", path)

    def takes(self, pair=None):
        before = self.contexts.server()
        if pair is not None:
            self._write(pair)
        self.now += 2
        return self.contexts.server() is not before


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"usages": [SERVER]}, "purpose"),
        ({"usages": [CLIENT]}, "purpose"),
        ({"ca": None}, "issuer"),
        ({"host": "n2.test"}, "not valid for 'n1.test'"),
        ({"common_name": "other"}, "peer_cert_allowed_cn"),
        ({"days": (-2, -1)}, "expired"),
        ({"days": (1, 2)}, "not yet valid"),
    ],
)
def test_a_certificate_that_other_members_would_refuse_is_not_taken(authority, caplog, fault, reason):
    port = Renewing(authority)
    ends = port.contexts.ends
    assert not port.takes(issue(**{**fault, "ca": trustme.CA() if "ca" in fault else authority.ca}))
    assert not any(port.takes() for _ in range(20))
    assert reason in port.contexts.reload_error and port.contexts.ends == ends
    assert (caplog.text.count("other members would refuse"), port.contexts.reloads_failed) == (1, 1)
    assert port.takes(issue(authority.ca)) and port.contexts.reload_error == ""


def test_a_refused_certificate_is_taken_when_it_becomes_valid(authority):
    files, now, reasons = authority.files("localhost"), [0.0], []
    contexts = TlsContexts(files, refusal=lambda loaded: reasons.pop() if reasons else None, clock=lambda: now[0])
    reasons.append("not yet valid")
    authority.files("localhost")
    for seconds, reloads in ((2, 0), (2, 0), (tls.REFUSED_RETRY_S, 1)):
        now[0] += seconds
        contexts.reload_if_changed()
        assert contexts.reloads == reloads


def test_the_ca_is_replaced_in_the_steps_of_the_manual_and_not_earlier(authority):
    port, new, ca_file = Renewing(authority), trustme.CA(), Path(authority.ca_file)
    ca_file.write_bytes(new.cert_pem.bytes() + b"\n" * 9)
    assert not port.takes(), "its own certificate is still of the old CA"
    ca_file.write_bytes(authority.ca.cert_pem.bytes() + new.cert_pem.bytes())
    assert port.takes() and port.takes(issue(new))
    ca_file.write_bytes(new.cert_pem.bytes())
    assert port.takes()


def test_a_certificate_that_fails_the_test_itself_is_reported_and_can_be_replaced(authority, caplog):
    """The CA file of a member may hold only the CAs of the others."""
    own = trustme.CA()
    port = Renewing(authority, ca=own)
    assert "other members would refuse" in caplog.text
    assert port.takes(issue(own))


def test_the_end_of_a_ca_is_announced(authority, caplog):
    files = authority.files("localhost")
    ending, _ = issue(authority.ca, days=(-1, 3))
    Path(authority.ca_file).write_bytes(authority.ca.cert_pem.bytes() + ending)
    contexts = TlsContexts(files)
    end = x509.load_pem_x509_certificate(ending).not_valid_after_utc.timestamp()
    assert contexts.not_after == contexts.ends[authority.ca_file] == end
    assert f"a CA in {authority.ca_file} expires" in caplog.text and files.cert_file not in caplog.text


def test_errors_name_the_files(authority: Authority, tmp_path: Path) -> None:
    good = authority.files("localhost")
    empty = tmp_path / "empty.pem"
    empty.write_text("")
    other = authority.files("localhost", stem="other")
    locked = tmp_path / "locked.pem"
    key = serialization.load_pem_private_key(Path(good.key_file).read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"secret")
    locked.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    for files, expected in (
        (good._replace(cert_file="/nowhere/cert.pem"), "cannot read /nowhere/cert.pem"),
        (good._replace(key_file=str(empty)), "not a certificate and its private key"),
        (good._replace(key_file=other.key_file), "key values mismatch"),
        (good._replace(ca_file=str(empty)), "holds no certificates"),
        (good._replace(key_file=str(locked)), "not a certificate and its private key"),
    ):
        with pytest.raises(ConfigError, match=expected):
            TlsContexts(files)


class Shown:
    """A transport whose peer has shown this certificate."""

    def __init__(self, common_name: str, *names: tuple[str, str]) -> None:
        self._certificate = {"subject": ((("commonName", common_name),),), "subjectAltName": names}

    def get_extra_info(self, name: str) -> Any:
        return self._certificate if name == "peercert" else None


@pytest.mark.parametrize(
    ("shown", "good"),
    [
        (Shown("x", ("DNS", "n1.example")), True),
        (Shown("x", ("DNS", "*.example")), True),
        (Shown("x", ("DNS", "N1.Example")), True),
        (Shown("x", ("DNS", "n1")), True),  # the member's own name
        (Shown("n1", ("DNS", "elsewhere")), True),
        (Shown("x", ("DNS", "n2.example"), ("DNS", "n2")), False),
        (Shown("x", ("DNS", "*.n1.example")), False),
        (Shown("x", ("DNS", "example")), False),
        (Shown("n2"), False),
        (Shown(""), False),
    ],
)
def test_a_member_must_show_its_own_certificate(authority: Authority, shown: Any, good: bool) -> None:
    tls = PeerTls(authority.files("n9.example"), "127.0.0.1:2380")
    reason = tls.check_certificate(shown, 1, "n1", "n1.example:2380")
    assert (reason is None) is good, reason
    assert good or "n1" in str(reason)


def test_one_common_name_for_all_members(authority: Authority) -> None:
    tls = PeerTls(authority.files("any"), "127.0.0.1:2380", "raftkv-member")
    member: Any = Shown("raftkv-member", ("DNS", "elsewhere"))
    client: Any = Shown("client", ("DNS", "n1.example"))
    assert tls.check_certificate(member, 1, "n1", "n1.example:2380") is None
    assert "raftkv-member" in str(tls.check_certificate(client, 1, "n1", "n1.example:2380"))


@pytest.mark.parametrize(
    ("allowed", "common_name", "good"),
    [
        ("a, b", "a", True),
        ("a, b", "b", True),
        ("a, b", "a, b", True),
        ("a, b", "c", False),
        ("a,", "", False),
        ("Example, Inc.", "Example, Inc.", True),
    ],
)
def test_one_of_several_common_names(authority: Authority, allowed: str, common_name: str, good: bool) -> None:
    shown: Any = Shown(common_name, ("DNS", "elsewhere"))
    reason = PeerTls(authority.files("any"), "127.0.0.1:2380", allowed).check_certificate(
        shown, 1, "n1", "n1.example:2380"
    )
    assert (reason is None) is good


KNOWN = {1: ("n1", "n1.example:2380"), 2: ("n2", "n2.example:2380"), 3: ("n3", "n3.example:2380")}


@pytest.mark.parametrize(
    ("shown", "node_id", "name", "address", "expected"),
    [
        (Shown("x", ("DNS", "n1.example")), 1, "n1", "n1.example:2380", ""),
        (
            Shown("x", ("DNS", "n1.new")),
            1,
            "n1",
            "n1.new:2380",
            "",
        ),  # it has moved, with a certificate for where it is now
        (Shown("x", ("DNS", "n1.example")), 1, "n1", "n1.new:2380", ""),  # or before it got one
        (Shown("x", ("DNS", "n4.example")), 4, "n4", "n4.example:2380", ""),  # not known to this member yet
        (Shown("x", ("DNS", "*.example")), 1, "n1", "n1.example:2380", ""),  # one certificate for all of them
        # A client with the key of n2 claims to be n1 on the host of n2.
        (Shown("x", ("DNS", "n2.example")), 1, "n1", "n2.example:2380", "that of 'n2'"),
        (Shown("n2"), 1, "n1", "n2:2380", "that of 'n2'"),
        (Shown("x", ("DNS", "n2.example")), 4, "n4", "n2.example:2380", "that of 'n2'"),
        (Shown("x", ("DNS", "n2.example")), 1, "n2", "n2.example:2380", "that of 'n2'"),
        (Shown("x", ("DNS", "elsewhere")), 1, "n1", "n1.example:2380", "is for elsewhere"),
        (Shown("x", ("DNS", "elsewhere")), 1, "elsewhere", "n1.example:2380", "is for elsewhere"),
    ],
)
def test_a_member_cannot_impersonate_another(
    authority: Authority, shown: Any, node_id: int, name: str, address: str, expected: str
) -> None:
    tls = PeerTls(authority.files("n9.example"), "127.0.0.1:2380")
    tls.known_members = lambda: KNOWN
    reason = tls.check_certificate(shown, node_id, name, address)
    assert (expected in str(reason)) if expected else reason is None, reason


def test_addresses_in_certificates() -> None:
    assert matches_host("10.0.0.1", ["10.0.0.1"])
    assert not matches_host("10.0.0.1", ["*.0.0.1"])
    assert not matches_host("10.0.0.1", ["10.0.0.2"])
    assert matches_host("2001:db8::1", ["n1", "2001:DB8:0:0:0:0:0:1"]), "as OpenSSL writes it"
    assert not matches_host("::1", ["0:0:0:0:0:0:0:2"])


def test_the_client_port_keeps_its_certificate_if_the_new_one_has_expired(authority, caplog):
    now = [0.0]
    files = authority.files("127.0.0.1", asks=False)
    contexts = TlsContexts(files, clock=lambda: now[0])
    before = contexts.server()
    expired = authority.ca.issue_cert("127.0.0.1", not_after=datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC))
    expired.cert_chain_pems[0].write_to_path(files.cert_file)
    expired.private_key_pem.write_to_path(files.key_file)
    now[0] += 2
    assert contexts.server() is before and "it has expired" in contexts.reload_error
    assert "were reloaded" not in caplog.text
    authority.files("127.0.0.1", asks=False)
    now[0] += 2
    assert contexts.server() is not before and not contexts.reload_error
