"""Errors of the disk say what an operator can do."""

import errno
import os

import pytest

from raftkv.server.support.repairs import with_repair


@pytest.mark.parametrize(
    ("number", "repair"),
    [
        (errno.EROFS, "remount the file system"),
        (errno.EACCES, "chown -R "),
        (errno.EPERM, "chown -R "),
        (errno.EIO, "raftkv member remove ID"),
    ],
)
def test_errors_with_a_repair(number: int, repair: str) -> None:
    for error in (OSError(number, os.strerror(number), "/data/LOCK"), RuntimeError(f"mdb: {os.strerror(number)}")):
        text = with_repair(error)
        assert text.startswith(f"{error}: ")
        assert repair in text
        assert "\n" not in text


def test_other_errors_stay_as_they_are() -> None:
    assert with_repair(OSError(errno.ENOTDIR, "Not a directory")) == "[Errno 20] Not a directory"
