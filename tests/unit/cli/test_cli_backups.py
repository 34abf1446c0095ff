"""What `raftkv snapshot save` deletes in a folder of backups, and its line of progress."""

import os
import time
from hashlib import sha256

import msgpack
import pytest

from raftkv.common.limits import MIB, Limits
from raftkv.server.store.backup import BackupWriter
from raftkv.server.store.keyspace.keyspace import META, TableChange
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.meta import CLUSTER_KEY, PREDECESSORS_KEY, STATE_KEY, load_cluster, load_state
from raftkv.wire.backup import trailer
from raftkv.wire.settings import Settings
from raftkv_cli import progress
from raftkv_cli.transfer import backup_folder

DAY_S = 86_400
OURS, OTHER, THIRD = 1, 2, 3


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def named(folder, days, pattern=backup_folder.FILE_NAME):
    return folder / time.strftime(pattern, time.gmtime(time.time() - days * DAY_S))


def save(path, cluster_id=OURS, revision=10, index=5, name="prod", predecessors=()):
    store = path.parent.parent / f"store-{path.name}"
    keyspace = LmdbKeyspace.open(str(store), Limits(map_bytes=16 * MIB))
    state, cluster = load_state(keyspace), load_cluster(keyspace, Settings())
    state.applied_index, state.revision, cluster.cluster_id = index, revision, cluster_id
    cluster.cluster_name = name
    ended = [(its_id, "prod", int((time.time() - days * DAY_S) * 1e6)) for its_id, days in predecessors]
    records = [(CLUSTER_KEY, cluster.pack()), (PREDECESSORS_KEY, msgpack.packb(ended)), (STATE_KEY, state.pack())]
    keyspace.commit([TableChange(META, records, [])])
    keyspace.close()
    writer = BackupWriter(str(path))
    writer.write(store.read_bytes() + trailer(store.stat().st_size, sha256(store.read_bytes()).digest()))
    writer.finish()
    return path


@pytest.mark.slow
def test_keep_deletes_only_what_a_better_backup_replaces(folder):
    new = save(named(folder, 8), predecessors=[(OTHER, 10.5)])  # it took longer than --keep
    replaced = [save(named(folder, 9)), save(named(folder, 10), revision=9), save(named(folder, 11), OTHER, 70)]
    recent = [save(named(folder, 6)), save(named(folder, -1))]
    needed = {
        save(named(folder, 12), revision=11): "revision 11",
        save(named(folder, 13), revision=12): "revision 12",
        save(named(folder, 14), OTHER, 80): "before a restore",
        save(named(folder, 15), THIRD, 2): "another cluster",
        save(named(folder, 16), cluster_id=0, index=0): "is empty",
        named(folder, 17): "not a raftkv backup",
    }
    named(folder, 17).write_text("notes")
    foreign = [
        save(folder / name) for name in ("mine.rkv", "raftkv-2020-13-01T000000Z.rkv", "raftkv-2020-1-1T0000Z.rkv")
    ]
    foreign += [save(named(folder, 18, backup_folder.STALE_FILE_NAME)), named(folder, 19)]
    foreign[-1].mkdir()
    for _ in range(2):
        kept = backup_folder.delete_expired(new, OURS, 10, 7 * DAY_S)
        assert set(folder.iterdir()) == {new, *recent, *needed, *foreign}
        assert kept.keys() == needed.keys() and all(reason in kept[file] for file, reason in needed.items())
    assert not any(file.exists() for file in replaced)


@pytest.mark.parametrize(
    ("name", "predecessors"),
    [("prod", []), ("test", []), ("test", [(OTHER, 1)]), ("prod", [(OTHER, 20)])],
    ids=["the same name", "another name", "a renamed copy", "a copy beside its original"],
)
def test_keep_spares_all_backups_of_other_clusters(folder, name, predecessors):
    theirs = [save(named(folder, days), OTHER) for days in (0.5, 8, 9, 10)]
    backup_folder.make_room(folder, OURS, 7 * DAY_S, print)
    new, second, third = (save(named(folder, days), name=name, predecessors=predecessors) for days in (1, 11, 12))
    kept = backup_folder.delete_expired(new, OURS, 10, 7 * DAY_S, newest=2)
    assert set(folder.iterdir()) == {*theirs, new, second} and not third.exists()
    assert list(kept) == [theirs[1]] and "another cluster" in kept[theirs[1]]
    backup_folder.make_room(folder, OURS, 7 * DAY_S, print)
    assert set(folder.iterdir()) == {*theirs, new}


def test_making_room_leaves_the_newest_intact_backup_however_old(folder):
    damaged = named(folder, 8)
    damaged.write_text("cut")
    deleted = []
    backup_folder.make_room(folder, OURS, 7 * DAY_S, deleted.append)
    intact, *expired = (save(named(folder, days)) for days in (9, 10, 11))
    needed = [save(named(folder, 12), revision=11), save(named(folder, 13), OTHER)]
    backup_folder.make_room(folder, OURS, 7 * DAY_S, deleted.append, newest=6)
    backup_folder.make_room(folder, OURS, 20 * DAY_S, deleted.append)
    assert not deleted
    for _ in range(2):
        backup_folder.make_room(folder, OURS, 7 * DAY_S, deleted.append)
        assert set(folder.iterdir()) == {damaged, intact, *needed} and sorted(deleted) == sorted(expired)


def test_only_parts_that_nobody_writes_are_deleted(folder):
    writer = BackupWriter(str(named(folder, 1)))
    (slow,) = folder.iterdir()
    old = [named(folder, 2, f"{name}.part") for name in (backup_folder.FILE_NAME, backup_folder.STALE_FILE_NAME)]
    foreign, recent = folder / "mine.part", named(folder, 0, f"{backup_folder.FILE_NAME}.part")
    recent.touch()
    for part in (slow, foreign, *old):
        part.touch()
        os.utime(part, (time.time() - DAY_S,) * 2)
    backup_folder.delete_old_parts(folder)
    assert set(folder.iterdir()) == {slow, foreign, recent}
    writer.abandon()


@pytest.mark.parametrize("is_terminal", [False, True])
def test_progress_is_shown_only_on_a_terminal_and_wiped_at_the_end(monkeypatch, capsys, is_terminal):
    monkeypatch.setattr(progress, "is_terminal", lambda: is_terminal)
    monkeypatch.setattr(progress, "PROGRESS_SECONDS", 0)
    text = "downloading: 512.0 MiB of 3.0 GiB"
    with progress.ProgressLine() as line:
        line.show(text)
    assert capsys.readouterr().err == (f"\r{text}\r\r{' ' * len(text)}\r" if is_terminal else "")
