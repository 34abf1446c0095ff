"""A member whose files are deleted, moved or replaced acknowledges nothing more,
and keeps the data that it has open.
"""

import asyncio
import shutil

import pytest

from raftkv.server import lost_directory
from raftkv.server.member.answer_waiter import AnswerWaiter
from raftkv.server.storage.member_file import save_membership
from raftkv.server.store.backup import inspect
from raftkv.wire.commands import OK
from tests.support.waiting import eventually
from tests.unit.server import running_server
from tests.unit.server.running_server import put

server = running_server.server


@pytest.fixture
def member(server):
    return server.member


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


@pytest.mark.slow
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


@pytest.mark.slow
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
    await eventually(member.replica_loop.failed.done)
    holding, stopped = await hold(server)
    stopped.set_result(None)
    await holding
    rescued = find(member, "rescued-*.rkv")
    assert (inspect(str(rescued)).revision, inspect(str(rescued)).records) == (revision, 1)
    assert f"revision {revision} is saved in the backup {rescued}" in caplog.text


@pytest.mark.slow
async def test_a_moved_directory_is_not_created_again_until_it_is_deleted(server, member, caplog):
    path = member.directory.path
    move(path)
    holding, stopped = await hold(server)
    await eventually(lambda: "move the directory back" in caplog.text)
    assert not path.exists()
    delete(path.with_name("moved"))
    await eventually(lambda: "is saved in the backup" in caplog.text)
    stopped.set_result(None)
    await holding


@pytest.mark.slow
async def test_a_saved_file_that_is_deleted_too_is_saved_again(server, member):
    path = member.directory.path
    delete(path)
    holding, stopped = await hold(server)
    await eventually(lambda: any(path.glob("rescued-*.rkv")))
    find(member, "rescued-*.rkv").unlink()
    stopped.set_result(None)
    await holding
    assert inspect(str(find(member, "rescued-*.rkv"))).records == 1


@pytest.mark.slow
async def test_saving_is_repeated_until_it_succeeds(server, member, caplog):
    path = member.directory.path
    delete(path)
    path.write_text("in the way")
    holding, stopped = await hold(server)
    await eventually(lambda: "Do not stop this process" in caplog.text)
    path.unlink()
    await eventually(lambda: "is saved in the backup" in caplog.text)
    stopped.set_result(None)
    await holding


@pytest.mark.slow
async def test_a_members_own_file_changes_do_not_count_as_a_loss(member):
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
