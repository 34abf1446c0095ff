"""Writes the files of one call of `raftkv cert`. A full disk or a missing permission leaves all as they were."""

import os
import stat
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Callable, Collection, Mapping

from raftkv_cli.exit_codes import Failed


def write_files(
    files: Mapping[Path, bytes], *, new_folders: Collection[Path] = (), private_folder: Path | None = None
) -> None:
    """Creates `new_folders`, which must not exist, and writes the files. Raises Failed.

    `private_folder` is the one among them that only its owner may enter.
    """
    path = Path()
    try:
        with ExitStack() as undo:
            for path in new_folders:
                _make_folder(path, undo, 0o700 if path == private_folder else 0o755)
            staged = {}
            for path, content in files.items():
                staged[path] = _stage(path, content, undo)
            for path, temporary in staged.items():
                temporary.replace(path)
            undo.pop_all()
    except OSError as error:
        advice = "; run this command as the owner of the files, or as root" * isinstance(error, PermissionError)
        raise Failed(f"cannot write {path}: {error.strerror}{advice}") from None


def _make_folder(path: Path, undo: ExitStack, mode: int = 0o755) -> None:
    if not path.parent.exists():
        _make_folder(path.parent, undo)
    path.mkdir(mode)
    undo.callback(_try, path.rmdir)


def _stage(path: Path, content: bytes, undo: ExitStack) -> Path:
    """Writes the content to a temporary file beside `path`, and returns that file."""
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")  # Its mode is 0600.
    temporary = Path(name)
    undo.callback(_try, temporary.unlink)
    with open(descriptor, "wb") as file:
        if sys.platform != "win32":
            if path.exists():
                # A running member must be able to read a file that root has renewed.
                old = path.stat()
                os.fchown(descriptor, old.st_uid, old.st_gid)
                os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
            elif not path.name.endswith(("key.pem", ".toml")):  # The settings may get the password of join_user.
                os.fchmod(descriptor, 0o644)
        file.write(content)
        file.flush()
        os.fsync(descriptor)
    return temporary


def _try(remove: Callable[[], None]) -> None:
    with suppress(OSError):
        remove()
