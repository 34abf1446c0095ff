"""A server in this process, and a wait for its state."""

import asyncio
import random
from dataclasses import replace

import pytest_asyncio

from raftkv.server import lost_directory
from raftkv.server.config.config import load_config
from raftkv.server.member.answer_waiter import ask
from raftkv.server.member.joining import prepare_membership
from raftkv.server.server import Server
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.wire.commands import PUT
from tests.support.waiting import eventually


@pytest_asyncio.fixture
async def server(tmp_path, monkeypatch):
    """A cluster of one member, whose store on disk lacks its last writes."""
    monkeypatch.setattr(lost_directory, "PAUSE_SECONDS", 0)
    monkeypatch.setattr(lost_directory, "RETRY_SECONDS", 0.01)
    path = tmp_path / "n1"
    flags = {"name": "n1", "data_dir": str(path), "initial_cluster": "n1=127.0.0.1:1"}
    limits = {"RAFTKV_LIMITS_WAL_SEGMENT_BYTES": "256KiB", "RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "60000"}
    config = load_config(flags | {"heartbeat_ms": "25", "election_timeout_ms": "75"}, limits, directory=tmp_path)
    config = replace(config, listen=("127.0.0.1:0",), listen_peer=("127.0.0.1:0",))
    loop = asyncio.get_running_loop()
    with DataDirectory(path) as directory:
        membership = await prepare_membership(config, directory)
        server = Server(config, membership, directory, draw_ticks=random.Random(1).randint)
        member = server.member
        await server.start()
        await eventually(lambda: server.view.readiness()[0])
        await put(member)
        yield server
        if not server.view.is_closing:
            await server.shut_down(loop.time())
        if member.directory_watch.loss:
            await member.journal.stop()
            await member.storage.close(0)


async def put(member, value=b"value"):
    return await ask(member.service.submit, [PUT, 0, b"key", value, 0, 0], member.service.deadline(20_000))
