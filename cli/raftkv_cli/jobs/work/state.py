"""The worker's state directory: a lock file, and a record of each running job for cleaning up after a crash.

A record is a file named after the mark of the job's processes (see `Supervisor`). Its first line is a `Held` in JSON.
Its second line has the pid and the identity (`identity_of`) of the command. The job's supervisor holds a lock on the
file for as long as it runs.

Except under systemd, the next worker misses a process that has left the job's session and cleared its environment.
"""

import fcntl
import json
import os
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Iterator, NamedTuple, Sequence

from raftkv_cli.exit_codes import Failed
from raftkv_cli.jobs.job_command import read_report, read_result
from raftkv_cli.jobs.work.supervisor import identity_of
from raftkv_cli.supervision.supervisor import Supervisor


class Held(NamedTuple):
    """What a job holds in the cluster."""

    queue: str
    worker: str
    leases: Sequence[int]


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Creates the directory, and locks it against other workers during the block. Raises Failed."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise Failed(f"cannot use the state directory {directory}: {error.strerror}; use --state-dir") from None
    try:
        if not try_lock(lock):
            raise Failed(
                f"another worker uses the state directory {directory}: stop that worker, or give this one its own "
                "--name, --state-dir and devices"
            )
        yield
    finally:
        os.close(lock)


def try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def records_in(directory: Path) -> "list[Record]":
    return [Record(directory, path.stem) for path in directory.glob("*.job") if path.stem.isalnum()]


class Record:
    """The record file of one attempt. All methods block on disk I/O."""

    def __init__(self, directory: Path, mark: str) -> None:
        self.mark = mark
        self._path = directory / f"{mark}.job"
        self.result_path = directory / f"{mark}.result"
        self.save_path = directory / f"{mark}.save"
        self.script_path = directory / f"{mark}.script"

    def create(self, held: Held) -> int:
        """Creates and locks the file. Returns the descriptor that holds the lock. Raises OSError."""
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            try_lock(descriptor)
            os.write(descriptor, json.dumps(held).encode() + b"\n")
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def held(self) -> Held | None:
        with suppress(OSError, ValueError, LookupError, TypeError):  # after a power cut the file may be incomplete
            return Held(*json.loads(self._path.read_bytes().splitlines()[0]))
        return None

    def is_supervised(self) -> bool:
        """Whether the job's supervisor is still running, which its lock on the file shows."""
        with suppress(FileNotFoundError), open(self._path, "r+b") as file:
            return not try_lock(file.fileno())
        return False

    def end_processes(self, grace_seconds: float) -> None:
        """Stops a job whose supervisor may have been killed, and returns when no process of it is left."""
        Supervisor(self._group(), self.mark).end(grace_seconds)

    def _group(self) -> int:
        """Returns the job's process group, or 0 if the command has exited: its pid may have been reused since."""
        with suppress(OSError, ValueError, LookupError):
            pid, identity = self._path.read_text().splitlines()[1].split()
            if identity_of(int(pid)) == identity:
                return int(pid)
        return 0

    def result(self) -> str:
        return read_result(self.result_path)

    def save_marks(self) -> bytes:
        return read_report(self.save_path)

    def remove(self) -> None:
        for path in (self.result_path, self.save_path, self.script_path, self._path):
            with suppress(OSError):
                path.unlink()
