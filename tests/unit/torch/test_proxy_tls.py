"""A proxy with a key serves only clients that have it, and keeps nothing of their connections."""

import asyncio
import gc
import socket
import ssl
import struct
from contextlib import contextmanager

import pytest

from raftkv.errors import ConfigError
from raftkv.torch import proxy, proxy_tls
from tests.unit.torch.proxy_encoding import text
from tests.unit.torch.proxy_exchange import REQUESTS, RESPONSES, DictStore
from tests.unit.torch.proxy_writes import request

KEY = "k" * 32
PING = bytes((proxy.PING,)) + b"ping"
DEADLINE_S = 60


@contextmanager
def connected(port, key=KEY):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.set_psk_client_callback(lambda _: ("rank", key.encode()))
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port), DEADLINE_S)) as connection:
        yield connection


async def exchange(port, sent, size, key=KEY):
    def client():
        with connected(port, key) as connection, connection.makefile("rb") as answers:
            connection.sendall(sent)
            return answers.read(size)

    return await asyncio.to_thread(client)


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(0.001)


async def test_a_client_with_the_key_gets_all_answers():
    async with proxy.Proxy(DictStore(), key=KEY) as server:
        assert await exchange(server.port, REQUESTS, len(RESPONSES)) == RESPONSES


@pytest.mark.slow
async def test_requests_and_answers_may_exceed_all_buffers():
    value = bytes(range(256)) * 32_000
    sent, answer = request(proxy.SET, b"k", value) + request(proxy.GET, b"k") * 3, text(value) * 3
    async with proxy.Proxy(DictStore(), key=KEY) as server:
        assert await exchange(server.port, sent, len(answer)) == answer


async def test_the_last_writes_of_a_client_that_exits_are_executed():
    store = DictStore()
    async with proxy.Proxy(store, key=KEY) as server:
        await exchange(server.port, PING + b"".join(request(proxy.SET, b"%d" % n, b"") for n in range(50)), 0)
        await until(lambda: len(store.values) == 50)


@pytest.mark.parametrize("kind", ["wrong key", "no key", "silent"])
async def test_other_clients_change_nothing(monkeypatch, kind):
    store, write = DictStore(), request(proxy.SET, b"k", b"v")
    async with proxy.Proxy(store, key=KEY) as server:
        if kind == "wrong key":
            with pytest.raises(ssl.SSLError):
                await exchange(server.port, write, 1, key="x" * 32)
        else:
            monkeypatch.setattr(proxy_tls, "HANDSHAKE_S", 0.01 if kind == "silent" else DEADLINE_S)
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(b"" if kind == "silent" else write)
            answer = await asyncio.wait_for(reader.read(), DEADLINE_S)
            writer.close()
            assert answer == (b"" if kind == "silent" else struct.pack("<I", 0x7F4C5352))
        assert not store.values and not server._connections


@pytest.mark.slow
async def test_a_closed_connection_is_freed_without_the_garbage_collector():
    gc.collect()
    gc.disable()
    try:
        async with proxy.Proxy(DictStore(), key=KEY) as server:
            await exchange(server.port, REQUESTS, len(RESPONSES))
            await until(lambda: not server._connections)
            assert not [one for one in gc.get_objects() if getattr(type(one), "__name__", "") == "_ProxyConnection"]
    finally:
        gc.enable()


def test_a_proxy_that_other_hosts_reach_needs_a_key(monkeypatch):
    with pytest.raises(ConfigError, match="set TORCH_TCPSTORE_TLS_PSK"):
        proxy.Proxy(DictStore(), "0.0.0.0")
    with pytest.raises(ConfigError, match="32 to 256 bytes"):
        proxy.Proxy(DictStore(), "0.0.0.0", key="short")
    assert proxy.Proxy(DictStore(), "0.0.0.0", key="")._tls is None
    monkeypatch.setenv(proxy_tls.KEY_VARIABLE, KEY)
    assert proxy.Proxy(DictStore(), "0.0.0.0")._tls is not None
