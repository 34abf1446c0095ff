"""A member's backups: progress, what counts for the alert, and the end of a copy that nobody waits for."""

import asyncio
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from raftkv.errors import NoQuorum, NoSpace, ProtocolError
from raftkv.server.api.admin import AdminRequest, handle_admin_request
from raftkv.server.storage import backups
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.wire.commands import OK
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.protocol import BACKUP_CLOSE, BACKUP_OPEN, BACKUP_READ, BACKUP_WAIT
from tests.support.waiting import eventually
from tests.unit.server.storage_rig import Rig


class Member:
    """Backups of a real store, whose copies wait until `may_copy` is set. `ends` has how each copy ended."""

    def __init__(self, rig, monkeypatch):
        self.rig, self.is_abandoned, self.refusal = rig, False, None
        self.backups = backups.Backups(
            rig.storage, rig.directory.snapshots_path, loop=rig.loop, journal_durable_index=lambda: 1 << 40
        )
        self.service = SimpleNamespace(
            access=SimpleNamespace(is_on=False),
            now_ms=0,
            deadline=lambda timeout_ms: timeout_ms,
            confirm_backup=lambda done, stale: done(None if stale else self.refusal),
        )
        self.may_copy, self.is_copying, self.ends = threading.Event(), threading.Event(), []
        keyspace = rig.storage.store.keyspace
        self._env, write_copy = keyspace._env, LmdbKeyspace._write_copy
        monkeypatch.setattr(backups, "PROGRESS_SECONDS", 0.01)

        def noting_the_end(*arguments):
            try:
                write_copy(*arguments)
                self.ends.append("complete")
            except OSError as error:
                self.ends.append(error.strerror)
                raise

        monkeypatch.setattr(LmdbKeyspace, "_write_copy", noting_the_end)
        keyspace._env = self

    def __getattr__(self, name):
        return getattr(self._env, name)

    def copyfd(self, *arguments, **options):
        self.is_copying.set()
        assert self.may_copy.wait(20)
        self._env.copyfd(*arguments, **options)

    def ask(self, *command, is_disconnected=lambda: False):
        answered = self.rig.loop.create_future()
        request = AdminRequest(
            list(command), 5_000, answered.set_result, ANONYMOUS, lambda: self.is_abandoned, is_disconnected
        )
        handle_admin_request(self, request)
        return answered

    async def wait_for_copy(self, answer):
        while answer[0] == OK and "size_bytes" not in answer[1]:
            answer = await self.ask(BACKUP_WAIT, answer[1]["id"])
        return answer


@pytest.fixture
def started(tmp_path, monkeypatch):
    @asynccontextmanager
    async def start():
        rig = Rig(tmp_path)
        await rig.fill()
        member = Member(rig, monkeypatch)
        try:
            yield member
        finally:
            member.may_copy.set()
            member.backups.close_all()
            await rig.close()
        assert not rig.failed

    return start


async def test_progress_is_reported_until_the_copy_is_complete(started):
    async with started() as member:
        first = await member.ask(BACKUP_OPEN, {})
        answer = await member.ask(BACKUP_OPEN, {})
        assert answer[1].keys() == {"id", "copied_bytes", "expected_bytes"} and answer[1]["expected_bytes"] > 0
        assert (await member.ask(BACKUP_WAIT, answer[1]["id"]))[1]["copied_bytes"] == 0
        assert (await member.ask(BACKUP_READ, answer[1]["id"], 0, 10))[1] == "invalid_request"
        assert (await member.ask(BACKUP_OPEN, {}))[1] == "overloaded"
        member.may_copy.set()
        for made in (await member.wait_for_copy(first), await member.wait_for_copy(answer)):
            assert made[1]["revision"] == member.rig.storage.store.revision


@pytest.mark.parametrize("options", [({},), ({"stale": False},)])
async def test_no_copy_begins_without_a_confirmation(started, options):
    async with started() as member:
        member.refusal = NoQuorum()
        assert (await member.ask(BACKUP_OPEN, *options))[1] == "no_quorum"
        assert not member.is_copying.is_set()


@pytest.mark.parametrize("options", [(), (1,), ({"stale": "no"},), ({"confirms": 1},), ({}, {})])
async def test_malformed_options_are_refused(started, options):
    async with started() as member:
        with pytest.raises(ProtocolError):
            member.ask(BACKUP_OPEN, *options)


@pytest.mark.parametrize("stale", [False, True])
async def test_a_stale_backup_does_not_count_for_the_alert(started, stale):
    async with started() as member:
        member.may_copy.set()
        _, made = await member.wait_for_copy(await member.ask(BACKUP_OPEN, {"stale": stale}))
        _, data = await member.ask(BACKUP_READ, made["id"], 0, 1 << 20)
        assert len(data) == made["size_bytes"]
        assert (member.backups.last_at == 0) == stale


@pytest.mark.parametrize(
    ("stale", "saved", "counts"),
    [(False, [True], True), (False, [False], False), (False, [], False), (True, [True], False)],
)
async def test_a_backup_counts_when_its_client_has_saved_it(started, stale, saved, counts):
    async with started() as member:
        member.may_copy.set()
        _, made = await member.wait_for_copy(await member.ask(BACKUP_OPEN, {"stale": stale, "confirms": True}))
        _, data = await member.ask(BACKUP_READ, made["id"], 0, 1 << 20)
        assert (len(data), made["confirms"], member.backups.last_at) == (made["size_bytes"], True, 0)
        await member.ask(BACKUP_CLOSE, made["id"] + 1, True)  # such as one from before a restart of the member
        await member.ask(BACKUP_CLOSE, made["id"], *saved)
        assert (member.backups.last_at > 0) == counts


@pytest.mark.parametrize("how", ["disconnects", "times out", "closes it", "falls silent"])
async def test_the_copy_stops_when_its_client_has_gone(started, monkeypatch, how):
    async with started() as member:
        if how in ("disconnects", "times out"):
            _, opened = await member.ask(BACKUP_OPEN, {})
            await eventually(member.is_copying.is_set)
            opening = member.ask(BACKUP_WAIT, opened["id"])
            member.is_abandoned, member.service.now_ms = (True, 0) if how == "disconnects" else (False, 5_000)
            assert (await opening)[1] == "deadline_exceeded"
        else:
            _, opened = await member.ask(BACKUP_OPEN, {})
            await eventually(member.is_copying.is_set)
            monkeypatch.setattr(backups, "COPYING_IDLE_SECONDS_MAX", 0.0)
            await member.ask(BACKUP_CLOSE if how == "closes it" else BACKUP_WAIT, opened["id"])
        member.may_copy.set()
        await eventually(lambda: member.ends and not member.rig.leftovers())
        assert member.ends == ["the copy was cancelled"]


async def test_closing_a_backup_does_not_stop_the_copy_that_it_waits_behind(started):
    async with started() as member:
        first = await member.ask(BACKUP_OPEN, {})
        await eventually(member.is_copying.is_set)
        await member.ask(BACKUP_CLOSE, (await member.ask(BACKUP_OPEN, {}))[1]["id"])
        member.may_copy.set()
        assert (await member.wait_for_copy(first))[0] == OK
        await asyncio.wrap_future(member.rig.storage.snapshot_thread.submit(int))
        assert member.ends == ["complete"]


async def test_a_failed_copy_is_reported_and_frees_its_place(started, monkeypatch):
    def fail(keyspace, path):
        raise NoSpace("the disk is full")

    monkeypatch.setattr(LmdbKeyspace, "copy", fail)
    async with started() as member:
        for _ in range(backups.OPEN_MAX + 1):
            assert (await member.wait_for_copy(await member.ask(BACKUP_OPEN, {})))[1] == "no_space"


async def test_a_download_whose_client_has_gone_makes_room_for_a_new_one(started):
    async with started() as member:
        member.may_copy.set()
        opened = [await member.wait_for_copy(await member.ask(BACKUP_OPEN, {})) for _ in range(backups.OPEN_MAX)]
        kept, left = (made["id"] for _, made in opened)
        assert (await member.ask(BACKUP_OPEN, {}))[1] == "overloaded"
        await member.ask(BACKUP_READ, left, 0, 10, is_disconnected=lambda: True)
        assert (await member.ask(BACKUP_OPEN, {}))[0] == OK
        assert (await member.ask(BACKUP_READ, left, 10, 10))[1] == "invalid_request"
        assert (await member.ask(BACKUP_READ, kept, 0, 10))[0] == OK


async def test_a_paused_download_stays_open_while_its_client_is_connected(started, monkeypatch):
    monkeypatch.setattr(backups, "IDLE_SECONDS_MAX", 0.001)
    async with started() as member:
        member.may_copy.set()
        _, made = await member.wait_for_copy(await member.ask(BACKUP_OPEN, {}))
        asked, gone = [], []

        def is_disconnected():
            asked.append(True)
            return bool(gone)

        await member.ask(BACKUP_READ, made["id"], 0, 10, is_disconnected=is_disconnected)
        await eventually(lambda: len(asked) > 3)
        assert (await member.ask(BACKUP_READ, made["id"], 10, 10, is_disconnected=is_disconnected))[0] == OK
        gone.append(True)
        await eventually(lambda: not member.backups._open)
