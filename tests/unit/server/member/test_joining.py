"""Joining: temporary errors are logged once and retried, permanent refusals end it."""

import asyncio
import logging
import ssl
from pathlib import Path

import msgpack
import pytest
import trustme

from raftkv.errors import (
    ClusterMismatch,
    MembershipBusy,
    MembershipRefused,
    NoQuorum,
    NotLeader,
    QuorumWouldBeLost,
    RaftKVError,
)
from raftkv.server.config.config import load_config
from raftkv.server.member import joining
from raftkv.wire.commands import Answer, failure
from tests.support.member_loop import Run


@pytest.mark.parametrize(
    "said",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\xc1",
        msgpack.packb([1, []]),
        msgpack.packb([1, 2, 3]),
        msgpack.packb("text"),
        b"\x92\x01\x81\x80\x01",  # a map as the key of a map
    ],
)
def test_a_server_with_another_protocol_is_asked_again(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, said: bytes
) -> None:
    monkeypatch.setattr(joining, "RETRY_SECONDS", 0.01)
    asked = asyncio.Event()
    times = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal times
        await reader.read(1)
        writer.write(said)
        await writer.drain()
        writer.close()
        times += 1
        if times == 2:
            asked.set()

    async def scenario() -> None:
        server = await asyncio.start_server(serve, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        flags = {"name": "n4", "data_dir": str(tmp_path), "join": f"127.0.0.1:{port}"}
        task = asyncio.create_task(joining.join(load_config(flags, {}, directory=tmp_path), tmp_path))
        twice = asyncio.create_task(asked.wait())
        await asyncio.wait({task, twice}, return_when=asyncio.FIRST_COMPLETED)
        assert not task.done(), "it stopped asking"
        await twice
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        server.close()
        await server.wait_closed()

    with caplog.at_level(logging.WARNING, "raftkv.joining"):
        run(scenario())
    assert "not a raftkv client port" in caplog.text


@pytest.mark.parametrize(
    ("refusals", "ended_by"),
    [
        ([MembershipBusy(), NoQuorum(), QuorumWouldBeLost("nobody answers"), ClusterMismatch("other")], "other"),
        ([MembershipRefused("no"), ClusterMismatch("other")], "no"),
    ],
)
def test_only_permanent_refusals_end_the_attempts(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusals: list[RaftKVError], ended_by: str
) -> None:
    """A lost quorum may return, so the member keeps asking instead of exiting."""
    coming = iter(refusals)

    async def ask(*_: object) -> Answer:
        return failure(next(coming))

    monkeypatch.setattr(joining, "RETRY_SECONDS", 0.001)
    monkeypatch.setattr(joining, "_ask", ask)
    flags = {"name": "n4", "data_dir": str(tmp_path), "join": "127.0.0.1:1"}
    with pytest.raises(RaftKVError, match=ended_by):
        run(joining.join(load_config(flags, {}, directory=tmp_path), tmp_path))


def test_members_that_name_each_other_as_the_leader_are_asked_after_a_pause(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As during an election. A leader that the first member names is asked at once."""
    steps: list[str] = []

    async def ask(address: str, *_: object) -> Answer:
        steps.append(address[-1])
        if len(steps) > 10:
            return failure(ClusterMismatch("the end"))
        return failure(
            NotLeader(details={"leader": {"address": "127.0.0.1:2" if address[-1] == "1" else "127.0.0.1:1"}})
        )

    async def sleep(seconds: float) -> None:
        assert seconds == joining.RETRY_SECONDS
        steps.append("pause")

    monkeypatch.setattr(joining, "_ask", ask)
    monkeypatch.setattr(joining.asyncio, "sleep", sleep)
    flags = {"name": "n3", "data_dir": str(tmp_path), "join": "127.0.0.1:1"}
    with pytest.raises(ClusterMismatch):
        run(joining.join(load_config(flags, {}, directory=tmp_path), tmp_path))
    assert steps[:6] == ["1", "2", "pause", "1", "pause", "2"]


def test_each_reason_for_waiting_is_logged_once(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The members are asked in turn. This member itself, which is in the same list, is not asked."""
    asked: list[str] = []

    async def ask(address: str, *_: object) -> Answer:
        asked.append(address)
        if len(asked) == 8:
            return failure(ClusterMismatch("the end"))
        raise OSError("refused")

    monkeypatch.setattr(joining, "_ask", ask)
    monkeypatch.setattr(joining, "RETRY_SECONDS", 0)
    flags = {
        "name": "n3",
        "data_dir": str(tmp_path),
        "listen": "127.0.0.1:3",
        "join": "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3",
    }
    with caplog.at_level(logging.WARNING, "raftkv.joining"), pytest.raises(ClusterMismatch):
        run(joining.join(load_config(flags, {}, directory=tmp_path), tmp_path))
    assert asked == ["127.0.0.1:1", "127.0.0.1:2"] * 4
    assert len(caplog.records) == 2


@pytest.mark.parametrize(
    ("chain", "variables", "host", "refusal"),
    [
        (["clients"], {}, "127.0.0.1", ""),
        ([], {"CACERT": "clients"}, "127.0.0.1", ""),
        ([], {"CACERT": "clients", "TRUSTED_CA_FILE": "peers"}, "127.0.0.1", ""),
        ([], {"CACERT": "missing", "PEER_TRUSTED_CA_FILE": "clients"}, "127.0.0.1", ""),
        ([], {"TRUSTED_CA_FILE": "clients"}, "127.0.0.1", ""),
        ([], {}, "127.0.0.1", "RAFTKV_CACERT"),
        ([], {"CACERT": "missing"}, "127.0.0.1", "missing"),
        (["clients"], {}, "other.invalid", "mismatch"),
    ],
)
async def test_only_a_verified_member_is_asked(tmp_path, monkeypatch, chain, variables, host, refusal):
    monkeypatch.chdir(tmp_path)
    clients = trustme.CA()
    clients.cert_pem.write_to_path("clients")
    trustme.CA().cert_pem.write_to_path("peers")
    own = clients.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.bytes()
    (tmp_path / "own").write_bytes(own + b"".join((tmp_path / name).read_bytes() for name in chain))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    clients.issue_cert(host).configure_cert(context)
    received = []

    async def serve(reader, writer):
        received.append(await reader.read(1))
        writer.transport.abort()

    def stop(reason):
        raise RuntimeError(reason)

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        flags = {"name": "n4", "data_dir": ".", "cert_file": "own", "key_file": "own", "join_user": "root:secret"}
        flags["join"] = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        environment = {f"RAFTKV_{name}": path for name, path in ({"PEER_TRUSTED_CA_FILE": "peers"} | variables).items()}
        with pytest.raises(RuntimeError, match=refusal or "does not answer"):
            await joining.join(load_config(flags, environment), tmp_path, stop)
    assert any(received) == (not refusal)
