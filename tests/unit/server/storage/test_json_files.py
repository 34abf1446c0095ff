"""The small JSON files: a flipped bit is flipped back, wherever it is, and files of others are read as they are."""

import json
from pathlib import Path

import pytest

from raftkv.server.storage import json_files

CONTENT = {"name": "n1", "incarnation": 2**62 + 5, "initial_cluster": {"n1": "a:1", "ü": "b:2"}}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "member.json"
    json_files.write(path, CONTENT)
    return path


def test_every_version_can_read_it(file: Path) -> None:
    assert json.loads(file.read_text()) == json_files.read(file) == CONTENT
    assert not json_files.flip_back(file)


def test_any_flipped_bit_is_flipped_back(file: Path) -> None:
    whole = file.read_bytes()
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        file.write_bytes(damaged)
        assert json_files.read(file) == CONTENT, bit
        if bit % 97 == 0:
            assert json_files.flip_back(file)
            assert file.read_bytes() == whole


@pytest.mark.parametrize("text", ['{"a": 1}', '{\n "a": 1\n}\n', '{"a": 1}' + " " * 40, "{}"])
def test_a_file_that_was_written_by_others(file: Path, text: str) -> None:
    """By a version without checksums, or with an editor, which may leave the old checksum in place."""
    for written in (text, text + file.read_text()[-33:]):
        file.write_text(written)
        assert json_files.read(file) == json.loads(text)
        assert not json_files.flip_back(file)


def test_more_damage_is_an_error(file: Path) -> None:
    file.write_bytes(b"xxx" + file.read_bytes()[3:])
    with pytest.raises(ValueError, match="Expecting"):
        json_files.read(file)
