"""`keep` deletes the files that a merge has written beside its result, and no file of anybody else."""

import os
import shutil
import sqlite3
import uuid
from contextlib import closing, suppress
from pathlib import Path

import pytest

from raftkv.errors import InvalidRequest
from raftkv.locks import result_files

NEIGHBOURS = {
    "a suffix more": lambda new: f"{new}.data",
    "another suffix": lambda new: Path(new).with_suffix(".json"),
    "a word more": lambda new: new.removesuffix(".onnx") + "_weights.bin",
    "hidden": lambda new: Path(new).with_name(f".{Path(new).name}.crc"),
}


@pytest.fixture(autouse=True)
def with_a_suffix(team):
    team.key, team.keep = "models/ctr.onnx", 1


def exporting(neighbour=NEIGHBOURS["a suffix more"], then=lambda: None):
    def export(old, new, todo):
        weights = Path(neighbour(new))
        weights.write_text("weights")
        Path(new).write_text(f"\x08the graph\n\x08location\x12{len(weights.name):c}{weights.name}")
        then()

    return export


def interrupt():
    raise ValueError


@pytest.mark.parametrize("neighbour", NEIGHBOURS.values(), ids=NEIGHBOURS)
def test_the_parts_of_results_and_of_drafts_are_deleted_with_them(team, neighbour):
    for _ in range(3):
        before_last = team.publish(merge=exporting(neighbour))
        with suppress(ValueError):
            team.publish(merge=exporting(neighbour, then=interrupt))
    last = team.publish(merge=exporting(neighbour))
    assert team.files == {Path(path).name for each in (before_last, last) for path in (each, neighbour(str(each)))}


def test_files_that_others_name_after_a_result_or_write_during_a_merge_stay(team):
    first = team.publish(merge=exporting())
    others = {f"{first.name}.metrics.json", f"{first.name}.bak", "evaluation.log"}
    for _ in range(3):
        team.publish(merge=exporting(then=lambda: [(team.folder / each).write_text("x") for each in others] and None))
    assert (others <= team.files, len(team.files)) == (True, 3 + 4)


@pytest.mark.parametrize("target", ["{}", "{}.data"])
def test_a_link_to_a_result_or_to_a_part_spares_both(team, target):
    first = team.publish(merge=exporting())
    (team.folder / "release").symlink_to(target.format(first.name))
    for _ in range(3):
        team.publish(merge=exporting())
    assert {first.name, f"{first.name}.data"} <= team.files
    (team.folder / "release").unlink()
    team.publish(merge=exporting())
    assert len(team.files) == 4


@pytest.mark.parametrize(
    "name",
    [lambda _: "weights.bin", lambda _: "W", lambda _: f"{uuid.uuid4()}.data", lambda new: f"w-{Path(new).name}"],
    ids=["fixed", "short", "random", "a word before"],
)
def test_a_result_whose_weights_have_a_name_of_their_own_is_refused_each_time(team, name):
    for _ in range(2):
        with pytest.raises(InvalidRequest, match=r"cannot delete with the result.*Publish a folder"):
            team.publish(merge=exporting(lambda new: team.folder / name(new)))
        for each in team.folder.iterdir():
            os.utime(each, (0, 0))  # The next merge comes later than the clock of the file system can tell.
    assert team.kv.get(team.key) is None
    assert team.publish(merge=exporting(lambda new: team.folder / name(new)), keep=None)


@pytest.mark.parametrize("keep", [None, 1])
def test_a_result_that_still_needs_the_weights_of_the_previous_one_is_refused(team, keep):
    first = team.publish(merge=exporting())
    with pytest.raises(InvalidRequest, match=r"would delete with the previous result.*Publish a folder"):
        team.publish(merge=lambda old, new, _: os.link(old, new), keep=keep)
    assert team.kv.get_text(team.key) == first.name


@pytest.mark.parametrize("keep", [None, 1])
def test_the_promotion_of_a_graph_without_its_weights_is_refused(team, tmp_path_factory, keep):
    def copy_all(_, new, __):
        os.mkdir(new)
        for each in candidate.parent.iterdir():
            shutil.copy(each, new)

    candidate = team.publish(merge=exporting())
    team.key, team.folder, team.keep = "models/prod", tmp_path_factory.mktemp("prod"), keep
    with pytest.raises(InvalidRequest, match=f"has its weights in '{candidate.name}.data'"):
        team.publish(merge=lambda _, new, __: shutil.copy(candidate, new) and None)
    assert team.publish(merge=copy_all)


@pytest.mark.parametrize("suffix", [".tmp", ".data", "_data"])
def test_merges_that_always_fail_do_not_fill_the_folder(team, suffix):
    for _ in range(3):
        with suppress(ValueError):
            team.publish(merge=exporting(lambda new: new + suffix, then=interrupt))
    assert len(team.files) == 2


def test_the_files_that_sqlite_makes_for_a_reader_are_deleted_with_the_database(team):
    def copy(old, new, todo):
        with closing(sqlite3.connect(new)) as target:
            if old:
                with closing(sqlite3.connect(f"file:{old}?mode=ro", uri=True)) as source:
                    source.backup(target)
            target.execute("pragma journal_mode=wal")

    paths = [team.publish(merge=copy) for _ in range(4)]
    assert {each.partition(".onnx")[0] for each in team.files} == {each.stem for each in paths[-2:]}


def test_a_result_may_name_a_file_that_was_there_before(team):
    (team.folder / "base-model.bin").touch()
    assert team.publish(merge=lambda _, new, __: Path(new).write_text("made from base-model.bin") and None)


@pytest.mark.parametrize("keep", [None, 1])
def test_the_parts_are_durable_before_the_pointer_moves(team, monkeypatch, keep):
    synced = []
    monkeypatch.setattr(result_files, "sync", lambda path: synced.append((path, team.kv.get(team.key))))
    path = team.publish(merge=exporting(), keep=keep)
    assert synced == [(str(path), None), (f"{path}.data", None), (str(team.folder), None)]
