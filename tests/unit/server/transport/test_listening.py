"""Listening on several addresses, on the event loop of a member and on that of asyncio."""

import asyncio
import socket
from typing import Callable, Iterator

import pytest
import uvloop

from raftkv.errors import ConfigError
from raftkv.server.transport.listening import listen
from raftkv_jepsen.machines.ports import PortReservations
from tests.support.systems import needs_linux


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Iterator[Callable]:
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner.run


@pytest.fixture
def port() -> Iterator[int]:
    reservations = PortReservations()
    yield reservations.take()
    reservations.close()


def accepts(host: str, port: int) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex((host, port)) == 0


class Closes(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@pytest.mark.parametrize(
    ("hosts", "reached"),
    [
        ("127.0.0.2", "2"),
        ("127.0.0.2 127.0.0.1", "12"),
        ("localhost 127.0.0.1", "1"),
        ("127.0.0.1 localhost 127.0.0.3", "13"),
        ("127.0.0.1 0.0.0.0", "123"),
        ("0.0.0.0 localhost 0", "123"),
        ("127.0.0.1 0.0.0.0 * *", "123"),
    ],
)
@needs_linux("loopback addresses besides 127.0.0.1")
def test_exactly_the_named_addresses_accept_even_if_they_overlap(run, port: int, hosts: str, reached: str) -> None:
    async def scenario() -> str:
        servers = await listen(Closes, [f"{host}:{port}" for host in hosts.split()], 10)
        try:
            return "".join(last for last in "123" if accepts(f"127.0.0.{last}", port))
        finally:
            for server in servers:
                server.close()

    assert run(scenario()) == reached


def test_a_wildcard_covers_only_its_own_port(run, port: int) -> None:
    async def scenario() -> set[int]:
        servers = await listen(Closes, ["127.0.0.1:0", f"0.0.0.0:{port}"], 10)
        ports = {sock.getsockname()[1] for server in servers for sock in server.sockets}
        for server in servers:
            server.close()
        return ports

    assert len(run(scenario()) - {port}) == 1


@pytest.mark.parametrize(
    ("host", "said"),
    [
        ("127.0.0.2", "address already in use; stop the program"),
        ("192.0.2.1", "name only addresses of this machine"),  # reserved for documentation
        ("a..b", "the name cannot be resolved"),
    ],
)
@needs_linux("loopback addresses besides 127.0.0.1")
def test_an_address_that_cannot_be_bound_is_named_and_none_stays_open(run, port: int, host: str, said: str) -> None:
    with socket.create_server(("127.0.0.2", port)), pytest.raises(ConfigError) as caught:
        run(listen(Closes, [f"127.0.0.1:{port}", f"{host}:{port}"], 10))
    assert caught.value.message.startswith(f"cannot listen on {host}:{port}: ")
    assert said in caught.value.message
    assert not accepts("127.0.0.1", port)
