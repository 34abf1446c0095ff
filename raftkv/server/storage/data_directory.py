"""The data directory of one member: layout, lock and identity check.

    wal/        the log (raftkv.server.wal)           snapshots/  snapshots being made or received
    store/      the key-value store (LMDB)     LOCK        held by the process that uses the directory, with its pid

Two processes on one directory would overwrite each other's data. A member on another member's directory would vote with
the wrong log. Both are refused with an error that says what to do. Files that end in `.tmp` are left over from a
process that failed; they are deleted once the lock is held.
"""

import fcntl
import logging
import os
import shutil
from pathlib import Path
from types import TracebackType
from typing import Final

from raftkv.common.limits import Limits
from raftkv.common.units import NodeId
from raftkv.errors import ConfigError, Corruption, DataDirectoryInUse, RaftKVError, WrongDataDirectory
from raftkv.server.storage import json_files
from raftkv.server.storage.damage_notes import note
from raftkv.server.storage.member_file import Membership
from raftkv.server.storage.replacement import check_no_replacement, finish_replacement
from raftkv.server.support import system_calls
from raftkv.server.support.repairs import REPLACE_MEMBER, data_error, with_repair
from raftkv.server.wal import vote
from raftkv.server.wal.disk import Disk, RealDisk
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.preallocation import is_full
from raftkv.server.wal.recovery import LogFiles
from raftkv.server.wal.segment import ADVICE
from raftkv.server.wal.wal import Wal
from raftkv.wire.causes import LOG_DAMAGED

log = logging.getLogger("raftkv")

LOCK_NAME: Final = "LOCK"
STORE_NAME: Final = "store.lmdb"
TEMPORARY_SUFFIX: Final = ".tmp"


class DataDirectory:
    """Creates, locks and cleans up the directory.

    The lock is released by `close`, `with`, or when the process exits.
    """

    def __init__(self, path: str | os.PathLike[str], *, read_only: bool = False) -> None:
        """With `read_only`, the directory is only locked.

        Raises DataDirectoryInUse, and ConfigError for a path that cannot be used.
        """
        self.is_read_only = read_only
        self.path = Path(path)
        self.wal_path = self.path / "wal"
        self.store_path = self.path / "store"
        self.store_file = self.store_path / STORE_NAME
        self.snapshots_path = self.path / "snapshots"
        self._lock_descriptor: int | None = None
        try:
            if read_only:
                self._lock_descriptor = self._lock()
                check_no_replacement(self.path)
                return
            self._make(self.path)
            self._lock_descriptor = self._lock()
            finish_replacement(self.path)
            for file in self.path.glob("*.json"):
                if json_files.flip_back(file):
                    note(self.path, f"a bit of {file} had flipped")
            self._make_layout()
            self._remove_temporary()
        except OSError as error:
            self.close()
            raise ConfigError(f"the data directory {self.path} cannot be used: {with_repair(error)}") from error
        except RaftKVError:
            self.close()
            raise

    def close(self) -> None:
        """Release the lock, but keep the lock file.

        If the file were deleted, one process could lock the old file and another process a new one.
        """
        if self._lock_descriptor is not None:
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def __enter__(self) -> "DataDirectory":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def is_new(self, disk: Disk | None = None) -> bool:
        """Whether the directory has no member's data yet.

        Raises Corruption if there is a store but no log: the log records the member's votes, so without it the member
        could vote twice in a term. On the first start, the caller must therefore create the log before the store.
        """
        assert self._lock_descriptor is not None, "the directory is locked"
        disk = disk or RealDisk()
        if self.wal_path.exists() and Wal.exists(disk, str(self.wal_path)):
            return False
        if self.store_path.exists() and any(entry.name != "lost+found" for entry in self.store_path.iterdir()):
            found = f"{self.store_path} holds a store, but {self.wal_path} no log"
            raise data_error(Corruption, found, ADVICE, file=str(self.wal_path), offset=0, cause=LOG_DAMAGED)
        return True

    def check_identity(self, stored: Identity, *, cluster_name: str, name: str, node_id: NodeId | None = None) -> None:
        """Check that the directory belongs to the configured member. Raises WrongDataDirectory."""
        if (stored.cluster_name, stored.name) != (cluster_name, name):
            raise WrongDataDirectory(
                f"the data directory {self.path} belongs to member {stored.name!r} of cluster "
                f"{stored.cluster_name!r}, not to member {name!r} of cluster {cluster_name!r}: start it with --name "
                f"{stored.name} --cluster-name {stored.cluster_name}, or choose another --data-dir"
            )
        if node_id is not None and stored.node_id != node_id:
            raise WrongDataDirectory(
                f"the data directory {self.path} belongs to node id {stored.node_id:x} (member {stored.name!r} of "
                f"cluster {stored.cluster_name!r}), not to node id {node_id:x}: "
                f"its log and its member.json do not match, so put the right one back; or {REPLACE_MEMBER}"
            )

    def check_parts(self, membership: Membership, log: Identity | None, store_cluster_id: int) -> None:
        """Check that the log and the store belong to member.json. Raises WrongDataDirectory.

        Comparing member ids is not enough: they are derived from names, so another cluster can have the same ids.
        """
        if log is not None and log.incarnation != membership.incarnation:
            foreign = f"the log in {self.wal_path} belongs to another data directory"
        elif membership.cluster_id and store_cluster_id not in (0, membership.cluster_id):
            foreign = f"the store in {self.store_path} belongs to another cluster"
        else:
            return
        raise WrongDataDirectory(
            f"{foreign} than {self.path / 'member.json'}: put the right one back; or {REPLACE_MEMBER}"
        )

    def is_deleted(self) -> bool:
        """Whether the locked directory was deleted or emptied. A move does not count. Raises OSError."""
        assert self._lock_descriptor is not None, "the directory is locked"
        return os.fstat(self._lock_descriptor).st_nlink == 0

    def space_bytes(self) -> tuple[int, int]:
        """Free space and size of the directory's file system. Raises OSError."""
        figures = os.statvfs(self.path)
        return figures.f_bavail * figures.f_frsize, figures.f_blocks * figures.f_frsize

    def _make_layout(self) -> None:
        for directory in (self.wal_path, self.store_path, self.snapshots_path):
            self._make(directory)
        _overwrite_in_place(self.wal_path)

    @staticmethod
    def _make(path: Path) -> None:
        missing = [path]
        while not missing[-1].parent.exists():
            missing.append(missing[-1].parent)
        for directory in reversed(missing):
            if not directory.is_dir():
                directory.mkdir(mode=0o700, exist_ok=True)
                RealDisk().sync_directory(str(directory.parent))

    def _lock(self) -> int:
        file = self.path / LOCK_NAME
        if not self.is_read_only:
            descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        elif file.exists():
            descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
        else:  # No process can hold a lock file that is missing, as in a copy of the directory.
            return os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not self.is_read_only:
                _write_pid(descriptor)
        except BlockingIOError as error:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(descriptor)
            raise DataDirectoryInUse(
                f"the data directory {self.path} is in use by process {holder}: stop that one, "
                "or choose another --data-dir",
                details={"path": str(self.path), "pid": holder},
            ) from error
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def read_log(self, identity: Identity, limits: Limits) -> LogFiles:
        """Read the log, or create it in an empty directory. Raises Corruption, WrongDataDirectory."""
        disk, path = RealDisk(), str(self.wal_path)
        if self.is_new(disk):
            Wal.create(disk, path, identity, limits).close()
        files = Wal.read(disk, path)
        if (stored := files.replay.identity) is not None:  # A damaged log may have lost its identity record.
            self.check_identity(
                stored, cluster_name=identity.cluster_name, name=identity.name, node_id=identity.node_id
            )
        return files

    def _remove_temporary(self) -> None:
        for directory in (self.path, self.wal_path, self.store_path, self.snapshots_path):
            # The lock file and the checksum file of a temporary store have names like `*.tmp-*`.
            for leftover in [*directory.glob("*" + TEMPORARY_SUFFIX), *directory.glob("*" + TEMPORARY_SUFFIX + "-*")]:
                if leftover.is_dir() and not leftover.is_symlink():
                    shutil.rmtree(leftover)
                # The marker that says that the vote file is current (wal/vote.py) is only named like a temporary file.
                elif leftover.name != vote.PROOF_NAME:
                    leftover.unlink()


def _overwrite_in_place(directory: Path) -> None:
    """Turn off copy-on-write for new files in `directory` (btrfs).

    With copy-on-write, a full disk would refuse writes even to preallocated log segments, so the member could not take
    part in elections.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        system_calls.disable_copy_on_write(descriptor)
    except OSError:
        pass  # the file system has no such flag
    finally:
        os.close(descriptor)


def _write_pid(descriptor: int) -> None:
    """Write the pid into the lock file, for the error message of a second process.

    The file is truncated only after the write, so it keeps its block: a full disk could not allocate a new one.
    """
    try:
        os.ftruncate(descriptor, os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0))
    except OSError as error:
        if not is_full(error):
            raise
