"""A member whose files are deleted, moved or replaced acknowledges nothing more,
and keeps the data that it has open.
"""

import asyncio
import random
import shutil
from dataclasses import replace

import pytest
import pytest_asyncio

from raftkv.server import lost_directory
from raftkv.server.config.config import load_config
from raftkv.server.member.answer_waiter import AnswerWaiter, ask
from raftkv.server.member.joining import prepare_membership
from raftkv.server.server import Server
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.member_file import save_membership
from raftkv.server.store.backup import inspect
from raftkv.wire.commands import OK, PUT


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.005)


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
        await until(lambda: server.view.readiness()[0])
        await put(member)
        yield server
        if not server.view.is_closing:
            await server.shut_down(loop.time())
        if member.directory_watch.loss:
            await member.journal.stop()
            await member.storage.close(0)


@pytest.fixture
def member(server):
    return server.member


async def put(member, value=b"value"):
    return await ask(member.service.submit, [PUT, 0, b"key", value, 0, 0], member.service.deadline(20_000))


def delete(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def move(path):
    path.rename(path.with_name("moved"))


def exchange_for_copy(path):
    move(path)
    (shutil.copytree if path.with_name("moved").is_dir() else shutil.copy)(path.with_name("moved"), path)


def find(member, pattern):
    return max(member.directory.path.glob(pattern)) if pattern else member.directory.path


async def hold(server):
    """Go on as the daemon does. Returns the task that holds the data, and the future that ends it."""
    loop = asyncio.get_running_loop()
    await server.shut_down(loop.time())
    stopped = loop.create_future()
    return asyncio.create_task(lost_directory.hold_data(server.member, stopped)), stopped


@pytest.mark.parametrize("slip", [delete, move, exchange_for_copy])
@pytest.mark.parametrize("pattern", ["", "wal", "wal/*.wal"])
async def test_the_next_write_is_not_acknowledged(server, member, pattern, slip):
    for _ in range(3):
        await put(member, bytes(100_000))  # so that the log has begun another file
    revision = server.view.revision
    slip(find(member, pattern))
    writing = asyncio.create_task(put(member))
    await asyncio.wait([writing, member.replica_loop.failed], return_when=asyncio.FIRST_COMPLETED)
    assert not writing.done()
    writing.cancel()
    assert server.view.revision == revision
    assert member.has_lost_files()


@pytest.mark.parametrize(
    ("pattern", "slip"),
    [
        *((pattern, delete) for pattern in ("", "wal/*.wal", "store", "store/store.lmdb", "member.json")),
        ("store/store.lmdb", exchange_for_copy),
        ("member.json", lambda path: path.write_text("{}")),
    ],
)
async def test_an_idle_member_notices_it_and_saves_all_that_it_has_answered(server, member, pattern, slip, caplog):
    revision = server.view.revision
    slip(find(member, pattern))
    await until(member.replica_loop.failed.done)
    holding, stopped = await hold(server)
    stopped.set_result(None)
    await holding
    rescued = find(member, "rescued-*.rkv")
    assert (inspect(str(rescued)).revision, inspect(str(rescued)).records) == (revision, 1)
    assert f"revision {revision} is saved in the backup {rescued}" in caplog.text


async def test_a_moved_directory_is_not_created_again_until_it_is_deleted(server, member, caplog):
    path = member.directory.path
    move(path)
    holding, stopped = await hold(server)
    await until(lambda: "move the directory back" in caplog.text)
    assert not path.exists()
    delete(path.with_name("moved"))
    await until(lambda: "is saved in the backup" in caplog.text)
    stopped.set_result(None)
    await holding


async def test_a_saved_file_that_is_deleted_too_is_saved_again(server, member):
    path = member.directory.path
    delete(path)
    holding, stopped = await hold(server)
    await until(lambda: any(path.glob("rescued-*.rkv")))
    find(member, "rescued-*.rkv").unlink()
    stopped.set_result(None)
    await holding
    assert inspect(str(find(member, "rescued-*.rkv"))).records == 1


async def test_saving_is_repeated_until_it_succeeds(server, member, caplog):
    path = member.directory.path
    delete(path)
    path.write_text("in the way")
    holding, stopped = await hold(server)
    await until(lambda: "Do not stop this process" in caplog.text)
    path.unlink()
    await until(lambda: "is saved in the backup" in caplog.text)
    stopped.set_result(None)
    await holding


async def test_what_the_member_itself_does_to_its_files_is_no_loss(member):
    for _ in range(10):
        await put(member, bytes(100_000))
    member.journal.compact(member.journal.durable_index, member.raft.term)
    save_membership(member.directory.path, member.membership)
    member.defragmentation.on_step = lambda step: member.has_lost_files()
    defragmented = AnswerWaiter()
    member.defragmentation.start(defragmented.set_answer)
    assert (await defragmented.answer())[0] == OK
    await put(member)
    assert not member.has_lost_files()
    exchange_for_copy(member.directory.store_file)
    assert member.has_lost_files(), "the new store is watched, too"
