"""The saved identity of a member, and the check of other members' incarnations."""

import errno
from pathlib import Path

import pytest

from raftkv.errors import Corruption, Overloaded
from raftkv.server.storage import json_files
from raftkv.server.storage.member_file import (
    Incarnations,
    Mark,
    Membership,
    has_mark,
    load_membership,
    node_id_of,
    save_membership,
)
from raftkv.server.support import system_calls

CLUSTER = {"n1": "a:2380", "n2": "b:2380"}


def test_initial_members_derive_the_same_ids() -> None:
    first, second = Membership.bootstrap("prod", "n1", CLUSTER), Membership.bootstrap("prod", "n2", CLUSTER)
    assert first.peers() == second.peers()
    assert first.incarnation != second.incarnation
    assert first.node_id in first.peers()
    assert node_id_of("prod", "n1") != node_id_of("dev", "n1")
    assert 0 < first.node_id < 2**63


def test_a_membership_is_saved(tmp_path: Path) -> None:
    assert load_membership(tmp_path) is None
    membership = Membership.bootstrap("prod", "n1", CLUSTER)
    save_membership(tmp_path, membership)
    assert load_membership(tmp_path) == membership
    assert [path.name for path in tmp_path.iterdir()] == ["member.json"]


@pytest.mark.parametrize("content", ["", "{", "[]", '{"name": "n1"}', "\x00\x01"])
def test_a_membership_that_cannot_be_read_says_what_to_do(tmp_path: Path, content: str) -> None:
    (tmp_path / "member.json").write_text(content)
    with pytest.raises(Corruption, match="raftkv member remove"):
        load_membership(tmp_path)


@pytest.mark.parametrize(("name", "mark"), [("replaced.json", Mark.REPLACED), ("outlived.json", Mark.OUTLIVED)])
def test_the_marks_of_version_0_9_are_found(tmp_path: Path, name: str, mark: Mark) -> None:
    (tmp_path / "store").mkdir()
    json_files.write(tmp_path / "store" / name, {})
    assert [each for each in Mark if has_mark(tmp_path, each)] == [mark]


def test_the_first_incarnation_is_kept(tmp_path: Path) -> None:
    assert Incarnations(tmp_path).first_seen(5, "n5", 111) == 111
    again = Incarnations(tmp_path)
    assert [again.first_seen(5, "n5", incarnation) for incarnation in (222, 111)] == [111, 111]


def test_a_damaged_list_of_incarnations_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "peers.json").write_text("{]")
    with pytest.raises(Corruption):
        Incarnations(tmp_path)


def test_an_incarnation_is_believed_only_once_it_is_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise another one would be accepted after a restart, and with it a member that has lost its votes."""
    incarnations = Incarnations(tmp_path)
    monkeypatch.setattr(system_calls, "fsync", failing_sync)
    for _ in range(2):
        with pytest.raises(Overloaded, match="cannot be saved"):
            incarnations.first_seen(5, "n5", 111)
    monkeypatch.undo()
    assert not list(tmp_path.iterdir()), "no half of a file stays"
    assert incarnations.first_seen(5, "n5", 222) == 222
    assert Incarnations(tmp_path).first_seen(5, "n5", 111) == 222


def failing_sync(_file: int) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")
