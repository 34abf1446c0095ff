"""The copy of a batch job's output."""

import os
import sys
from contextlib import ExitStack

import pytest

from raftkv_cli.jobs.dispatch import output_copy
from raftkv_cli.jobs.dispatch.output_copy import OutputCopy
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Slurm needs Linux")


@pytest.fixture
def files(tmp_path):
    """The output and the error of a batch job, which had something in them before."""
    with ExitStack() as stack:
        opened = [stack.enter_context(open(tmp_path / name, "ab", buffering=0)) for name in ("out", "err")]
        for file in opened:
            file.write(b"a secret from before\n")
        yield opened


def copy_of(files, path, *texts):
    copy = OutputCopy(str(path), tuple(file.fileno() for file in files))
    for file, text in zip(files, texts, strict=True):
        file.write(text)
    copy.finish()
    return copy


def test_only_what_the_attempt_writes_is_copied_and_only_once(files, tmp_path):
    copy = copy_of([*files, files[0]], tmp_path / "logs/a.log", b"epoch 1\n", b"no data\n", b"")
    assert ((tmp_path / "logs/a.log").read_bytes(), copy.problem) == (b"epoch 1\nno data\n", "")


def test_of_large_output_the_start_and_the_ends_are_copied(files, tmp_path, monkeypatch):
    monkeypatch.setattr(output_copy, "START_BYTES_MAX", 1000)
    monkeypatch.setattr(output_copy, "END_BYTES_MAX", 100)
    copy = copy_of(files, tmp_path / "a.log", b"first\n" + b"." * 10**6 + b"last\n", b"no data\n")
    data = (tmp_path / "a.log").read_bytes()
    assert data.startswith(b"first\n") and data.endswith(b"last\nno data\n") and len(data) < 1300
    assert b"this copy is limited" in data and "too large" in copy.problem


def test_the_last_lines_are_known_without_a_copy(files, tmp_path):
    copy = copy_of(files, tmp_path / "out/a.log", b"", b"no data\n")
    assert (copy.tail, bool(copy.problem)) == (b"no data\n", True)


def test_a_link_in_the_place_of_the_copy_is_not_followed(files, tmp_path):
    (tmp_path / "a.log").symlink_to(tmp_path / "other")
    assert copy_of(files, tmp_path / "a.log", b"text", b"").problem and not (tmp_path / "other").exists()


def test_output_that_is_no_file_has_no_copy(tmp_path):
    with open(os.devnull, "wb") as file, pytest.raises(OSError, match="no file"):
        OutputCopy(str(tmp_path / "a.log"), (file.fileno(),))


@pytest.mark.parametrize("text", [b"new\n", b"a line that is longer than all that the file has had before\n"])
def test_a_file_that_the_job_empties_is_copied_from_its_start(files, tmp_path, text, monkeypatch):
    monkeypatch.setattr(output_copy, "POLL_S", 0.01)
    copy = OutputCopy(str(tmp_path / "a.log"), (files[0].fileno(),))
    files[0].write(b"old\n")
    wait_until(lambda: copy.tail, "the first poll")
    (tmp_path / "out").write_bytes(text)
    copy.finish()
    assert (tmp_path / "a.log").read_bytes() == b"old\n" + text and "emptied" in copy.problem
