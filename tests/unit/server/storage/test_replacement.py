"""New data takes the place of the old in a data directory that cannot be renamed, with a crash at any moment."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.replacement import BUILDING_NAME, begin_replacement

PARTS = ("wal/log", "store/data", "snapshots/part", "peers.json", "member.json")


class Crash(BaseException):
    """A BaseException, so that no code catches it."""


def write(directory: Path, text: str, parts: tuple[str, ...] = PARTS) -> None:
    for part in parts:
        (directory / part).parent.mkdir(parents=True, exist_ok=True)
        (directory / part).write_text(text)


def read(directory: Path) -> set[str]:
    return {(directory / part).read_text() for part in PARTS}


def test_the_data_is_replaced_and_the_old_data_is_kept_beside_it(tmp_path: Path) -> None:
    path = tmp_path / "n1"
    for number, (before, after) in enumerate([("a", "b"), ("b", "c")], start=1):
        write(path, before)
        write(path / BUILDING_NAME, after)
        old = begin_replacement(path)
        assert old == tmp_path / f"n1.before-recovery-{number}"
        assert (read(path), read(old)) == ({after}, {before})
        assert {entry.name for entry in path.iterdir()} == {"wal", "store", "snapshots", "peers.json", "member.json"}


def test_an_empty_directory_has_no_old_data(tmp_path: Path) -> None:
    with DataDirectory(tmp_path):
        write(tmp_path / BUILDING_NAME, "new")
        assert begin_replacement(tmp_path) is None
    assert read(tmp_path) == {"new"}


@pytest.mark.parametrize("may_move_out", [True, False])
def test_a_crash_at_any_moment_is_completed_by_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, may_move_out: bool
) -> None:
    calls = 0
    stop_at = 0
    real = {name: getattr(os, name) for name in ("rename", "replace")}

    def step(name: str) -> Any:
        def call(source: Path, target: Path) -> None:
            nonlocal calls
            if calls == stop_at:
                raise Crash
            calls += 1
            if not may_move_out and Path(target).parent == tmp_path:
                raise OSError("it is a mount point")
            real[name](source, target)

        return call

    path = tmp_path / "n1"
    for stop_at in range(100):
        write(path, "old")
        write(path / BUILDING_NAME, "new")
        calls = 0
        for name in real:
            monkeypatch.setattr(os, name, step(name))
        try:
            begin_replacement(path)
        except Crash:
            pass
        else:
            break
        finally:
            monkeypatch.undo()
        assert (path / "member.json").exists(), "the directory is never without the file of a member"
        DataDirectory(path).close()
        assert read(path) == ({"old"} if stop_at == 0 else {"new"})
        shutil.rmtree(tmp_path)
    assert stop_at > 8
    assert read(path) == {"new"}
    kept = tmp_path / "n1.before-recovery-1" if may_move_out else path / "before-recovery-1"
    assert read(kept) == {"old"}
