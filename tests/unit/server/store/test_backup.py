"""The file of a backup: who may read it, what it may replace, and files that are none."""

import os
import shutil
from pathlib import Path

import pytest

from raftkv.errors import ConfigError, Corruption
from raftkv.server.store.backup import BackupWriter, extract, inspect
from tests.unit.server.store.snapshots import made_snapshot


@pytest.fixture
def open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


@pytest.mark.slow
def test_only_the_owner_may_read_a_backup_or_its_parts(tmp_path: Path, open_umask: None) -> None:
    file, _ = made_snapshot(tmp_path)
    backup, part, store = tmp_path / "backup.rkv", tmp_path / "backup.rkv.part", tmp_path / "restored.mdb"
    part.touch(0o666)  # left by an earlier attempt
    writer = BackupWriter(str(backup))
    assert part.stat().st_mode & 0o777 == 0o600
    writer.write(Path(file.path).read_bytes())
    writer.finish()
    extract(str(backup), str(store))
    assert [path.stat().st_mode & 0o777 for path in (backup, store)] == [0o600, 0o600]


def test_a_backup_replaces_no_file(tmp_path):
    """Neither the part of a save that still runs, nor a file that has appeared meanwhile."""
    backup = tmp_path / "backup.rkv"
    writer = BackupWriter(str(backup))
    with pytest.raises(ConfigError, match="another process is saving"):
        BackupWriter(str(backup))
    backup.write_text("another one")
    with pytest.raises(ConfigError, match="exists already"):
        writer.finish()
    writer.abandon()
    assert [file.read_text() for file in tmp_path.iterdir()] == ["another one"]


def test_a_restarted_backup_has_nothing_of_the_first_attempt(tmp_path):
    writer = BackupWriter(str(tmp_path / "backup.rkv"))
    writer.write(b"the longer start of another copy" * 9)
    writer.restart()
    writer.write(b"data")
    writer.finish()
    assert (tmp_path / "backup.rkv").read_bytes() == b"data"


@pytest.mark.parametrize(
    ("form", "packer"), [("zip", "zip"), ("tar", "tar"), ("gztar", "gzip"), ("bztar", "bzip2"), ("xztar", "xz")]
)
def test_a_packed_file_is_named_as_such(tmp_path, form, packer):
    (tmp_path / "snapshot").write_bytes(bytes(8192))
    packed = shutil.make_archive(str(tmp_path / "packed"), form, tmp_path, "snapshot")
    with pytest.raises(Corruption, match=f"is packed with {packer}: unpack it first"):
        inspect(packed)
