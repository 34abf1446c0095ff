"""Notices that the files of a running member were deleted, moved or replaced.

Open files keep working without their path, so such a member would acknowledge writes that its next start does not find.
After every sync, and before it acknowledges the sync, the journal therefore checks the newest log file with one `stat`.
The other files are checked twice a second. Only a missing or replaced file counts as lost. An I/O error during a check
is ignored, because the file may still be there.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Callable, Final, TypeAlias

from raftkv.errors import Corruption, DiskFailure
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.member_file import Membership, load_membership
from raftkv.server.wal.disk import RealDisk
from raftkv.server.wal.recovery import list_segments

NO_STORE: Final = object()

_FileId: TypeAlias = tuple[int, int]  # device and inode


class DirectoryWatch:
    """Checks the files of one member. A failed check raises DiskFailure, and `loss` describes the first failure.

    `count_segments` returns the number of log files. `store_version` returns a token that changes when the member
    switches to another store file. It returns None during such a switch, and NO_STORE while the file is damaged and
    not in use.
    """

    def __init__(
        self,
        directory: DataDirectory,
        membership: Membership,
        count_segments: Callable[[], int],
        store_version: Callable[[], object],
    ) -> None:
        """Record the current files of the member, whose log and store must be open. Raises OSError."""
        self.loss = ""
        self._directory = directory
        self._incarnation = membership.incarnation
        self._count_segments = count_segments
        self._store_version = store_version
        self._directory_id = _identify(directory.path)
        self._has_left_path = False
        self._member_file = directory.path / "member.json"
        self._member_file_seen = (0, 0)  # The inode and the modification time at the last check.
        self._store_seen: object = None
        self._store_id: _FileId | None = None
        self._segments: dict[str, _FileId | None] = {}  # The device and inode of each log file, by path.
        self._list_log()
        self.check_others()

    @property
    def is_moved(self) -> bool:
        """Whether `check_others` has found the whole directory moved to another path, as opposed to deleted."""
        try:
            return self._has_left_path and not self._directory.is_deleted()
        except OSError:
            return False

    def check_log(self) -> None:
        """Check that no log file was deleted or replaced. No other thread may use the log meanwhile."""
        with suppress(OSError):
            self._list_log()

    def _list_log(self) -> None:
        """List the log's files, and raise DiskFailure if one is missing or was replaced.

        The WAL deletes old files itself, so a file counts as missing only if the WAL expects more files than exist.
        """
        folder = self._directory.wal_path
        try:
            paths = [str(folder / name) for _, name in list_segments(RealDisk(), str(folder))]
        except (FileNotFoundError, NotADirectoryError):
            paths = []
        found = {path: file_id for path in paths if (file_id := _identify(path))}
        is_replaced = any(self._segments.get(path, file_id) != file_id for path, file_id in found.items())
        if is_replaced or len(found) < self._count_segments():
            raise self._lose(f"the log in {folder}")
        self._segments = dict(found)

    def check_others(self) -> None:
        """Check the directory itself, its store and its member.json. Used by the event loop only."""
        try:
            if _identify(self._directory.path) != self._directory_id:
                self._has_left_path = True
                raise self._lose(str(self._directory.path))
            self._check_store()
            self._check_member_file()
        except OSError:
            return

    def _check_store(self) -> None:
        path, version = self._directory.store_file, self._store_version()
        if version is NO_STORE:
            self._store_seen = self._store_id = None
            return
        found = _identify(path)
        if found is None and self._store_id is not None:
            # The member replaces its store only by an atomic rename, so someone else has removed the file.
            raise self._lose(str(path))
        if version is None or version is not self._store_seen:
            self._store_seen, self._store_id = version, found
        elif found != self._store_id:
            raise self._lose(str(path))

    def _check_member_file(self) -> None:
        """Check that member.json still has this member's incarnation (the random id of the data directory).

        The inode cannot be compared instead, because the member itself rewrites the file.
        """
        try:
            status = self._member_file.stat()
        except FileNotFoundError:
            raise self._lose(str(self._member_file)) from None
        seen = (status.st_ino, status.st_mtime_ns)
        if seen == self._member_file_seen:
            return
        try:
            saved = load_membership(self._directory.path)
        except Corruption:
            saved = None
        if saved is None or saved.incarnation != self._incarnation:
            raise self._lose(str(self._member_file))
        self._member_file_seen = seen

    def _lose(self, what: str) -> DiskFailure:
        self.loss = self.loss or f"{what} was deleted, moved or replaced while the member ran"
        return DiskFailure(self.loss)


def _identify(path: str | Path) -> _FileId | None:
    """The device and inode of a file; None if it does not exist. Raises OSError."""
    try:
        status = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return status.st_dev, status.st_ino
