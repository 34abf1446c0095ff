"""Parsing and writing of HOST:PORT."""

import socket

import pytest

from raftkv.errors import ConfigError
from raftkv.server.transport.addresses import join_address, remote_host, split_address
from raftkv.server.transport.listening import bind_all_addresses


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:2379", "127.0.0.1", 2379),
        ("n1:2380", "n1", 2380),
        ("[::1]:2379", "::1", 2379),
        ("[fe80::1%eth0]:1", "fe80::1%eth0", 1),
        ("0.0.0.0:0", "0.0.0.0", 0),
    ],
)
def test_round_trip(text: str, host: str, port: int) -> None:
    assert split_address(text) == (host, port)
    assert join_address(host, port) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "n1",
        ":2379",
        "n1:",
        "n1:x",
        "n1:-1",
        "n1:65536",
        "n1:²",
        "::1:2379",
        "[::1]",
        "http://n1:2379",
        "n 1:2",
        "[]:2",
    ],
)
def test_invalid_addresses(text: str) -> None:
    with pytest.raises(ConfigError, match=r"must (be|end|have)"):
        split_address(text)


@pytest.mark.parametrize("host", ["::", "*"])
def test_all_addresses_are_those_of_both_families(host: str) -> None:
    sock = bind_all_addresses(host, 0)
    assert sock is not None
    with sock:
        sock.listen()
        port = sock.getsockname()[1]
        for address in ("127.0.0.1", "::1") if sock.family == socket.AF_INET6 else ("127.0.0.1",):
            with socket.create_connection((address, port), timeout=5):
                sock.setblocking(True)
                accepted, peername = sock.accept()
                accepted.close()
                assert remote_host(peername) == address


def test_other_addresses_are_left_to_asyncio() -> None:
    assert bind_all_addresses("127.0.0.1", 0) is None
    assert bind_all_addresses("0.0.0.0", 0) is None
