"""TLS of both clients: certificates of members and clients, and the errors when a connection fails."""

import asyncio
import contextlib
import socket
import threading
import time
from typing import Any

import pytest

import raftkv
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.client.threads.connection import BlockingConnection
from raftkv.client.tls import Tls, TlsConnector
from tests.support.cases import first_quick
from tests.unit.client.tls_servers import server_context

PATIENT = {"timeout": 60.0, "attempt_timeout": 60.0}
"""A busy machine may take long for a handshake: a second attempt would be a further connection."""


async def complaint(kv: Any) -> str:
    """Why the one member does not answer, after one attempt."""
    (row,) = await kv.status()
    return str(row["errors"][0])


# Both clients.


async def test_calls_and_watches_go_through_tls(forge, serve, open_client):
    front = serve()
    kv = open_client(f"https://{front.endpoint}", tls=Tls(forge.ca_file), **PATIENT)
    async with kv.watch("k"):
        await kv.put("k", b"x" * 60_000)  # more than one record of TLS
        assert await kv.get("k") == b"x" * 60_000
    assert set(front.protocols) == {"raftkv"}
    assert len(front.protocols) == 2, "calls, and the watch"


async def test_the_client_certificate_is_sent(forge, serve, open_client):
    cert_file, key_file = forge.issue("somewhere", common_name="ann")
    front = serve(asks=True)
    kv = open_client(front.endpoint, tls=Tls(forge.ca_file, cert_file, key_file), timeout=3.0)
    await kv.put("k", "v")
    assert set(front.shown) == {"ann"}


async def test_a_missing_client_certificate_is_reported(forge, serve, open_client):
    front = serve(asks=True)
    error = await complaint(open_client(front.endpoint, tls=Tls(forge.ca_file), **PATIENT))
    assert "certificate" in error, error


@pytest.mark.parametrize(
    ("names", "options", "words"),
    first_quick(
        [
            (["n1"], {}, "certificate is not valid for '127.0.0.1'"),
            (["127.0.0.1"], {"server_name": "n1"}, "certificate is not valid for 'n1'"),
            (["127.0.0.1"], {"ca_file": None}, "unable to get local issuer certificate"),
        ]
    ),
)
async def test_an_untrusted_member_is_refused(forge, serve, open_client, names, options, words):
    front = serve(*names)
    tls = Tls(**{"ca_file": forge.ca_file, **options})
    kv = open_client(f"https://{front.endpoint}", **PATIENT, tls=tls)
    error = await complaint(kv)
    assert words in error, error
    assert "_ssl.c" not in error
    assert front.shown == [], "nothing was said to it"


@pytest.mark.parametrize("options", [{"server_name": "n1"}, {"verify": False, "ca_file": None}])
async def test_server_name_and_verify(forge, serve, open_client, options):
    front = serve("n1")
    kv = open_client(front.endpoint, timeout=3.0, tls=Tls(**{"ca_file": forge.ca_file, **options}))
    await kv.put("k", "v")
    assert len(front.shown) >= 1


async def test_without_tls_to_a_tls_port(serve, open_client):
    front = serve()
    error = await complaint(open_client(front.endpoint, **PATIENT))
    assert "https://" in error, error


async def test_tls_to_a_port_without_tls(forge, open_client):
    server = await asyncio.start_server(lambda _, writer: writer.transport.abort(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    error = await complaint(open_client(f"https://127.0.0.1:{port}", tls=Tls(forge.ca_file), **PATIENT))
    server.close()
    assert "handshake" in error or "reset" in error, error


async def test_new_connections_use_changed_certificates(forge, serve, open_client):
    cert_file, key_file = forge.issue("somewhere", common_name="ann")
    front = serve(asks=True)
    kv = open_client(front.endpoint, tls=Tls(forge.ca_file, cert_file, key_file), timeout=3.0, connection_lifetime=0.01)
    await kv.put("k", "v")
    forge.issue("somewhere", common_name="bob")
    async with asyncio.timeout(10):
        while front.shown[-1] != "bob":
            await kv.put("k", "v")
    forge.spoil(key_file)
    seen = len(front.shown)
    async with asyncio.timeout(10):
        while len(front.shown) == seen:
            await kv.put("k", "v")
    assert front.shown[-1] == "bob", "what cannot be used takes nothing away"


def test_an_idle_tls_connection_is_used_again_unless_it_is_closed(forge, lone, serve):
    front = serve()
    with raftkv.Client(front.endpoint, tls=Tls(forge.ca_file), timeout=30.0, attempt_timeout=10.0) as kv:
        for number in range(5):
            kv.put("k", str(number))
        assert len(front.shown) == 1
        lone.members[0].hang_up()
        kv.put("k", "after")
        assert len(front.shown) == 2


def test_a_tls_close_counts_as_closed(forge):
    """A write without a session on a connection that the member has closed would end with an unknown outcome."""
    server = server_context(forge, "127.0.0.1")
    server.num_tickets = 0  # as members do: a ticket would be something that came unasked
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        ended = threading.Event()

        def serve() -> None:
            plain, _ = listening.accept()
            with server.wrap_socket(plain, server_side=True) as line:
                line.settimeout(10)
                assert line.recv(1) == b"x"
                with contextlib.suppress(OSError):
                    line.setblocking(False)
                    line.unwrap()  # says goodbye, and would wait for ours
                ended.wait(10)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        plain = socket.create_connection(listening.getsockname(), timeout=10)
        line = TlsConnector(Tls(forge.ca_file)).wrap(plain, "127.0.0.1")
        wire = ClientProtocol(cluster_name=None, session=None, client_name="test")
        connection = BlockingConnection(address, line, wire)
        try:
            assert connection.is_open()
            line.settimeout(10)
            line.sendall(b"x")
            deadline = time.monotonic() + 10
            while connection.is_open():
                assert time.monotonic() < deadline
        finally:
            ended.set()
            connection.close()
            thread.join(10)
