"""Copies what a batch job writes during one attempt into a log like those of `job work`.

The sources are this process's own output and error, from their present ends on. So no path that a submitter has chosen
is opened, here or by a reader. Unlike with a pipe, the program cannot be blocked or killed by the copy.
"""

import os
import stat
import threading
from contextlib import ExitStack
from typing import BinaryIO, Final

from raftkv.common.limits import KIB, MIB

START_BYTES_MAX: Final = 32 * MIB
END_BYTES_MAX: Final = 1 * MIB
"""Of more output than START_BYTES_MAX, the copy gets only this much of the end of each file, after the job's exit."""
TAIL_BYTES: Final = 16 * KIB
COMPARED_BYTES: Final = 64
PIECE_BYTES: Final = 1 * MIB
POLL_S: Final = 0.5
LAST_S: Final = 5.0
"""How long a slow disk may delay the report of the outcome."""


def open_private(path: str, flags: int) -> int:
    """An `opener` that closes a new file to other accounts, because a job's output can have secrets."""
    return os.open(path, flags, 0o600)


class OutputCopy:
    def __init__(self, path: str, descriptors: tuple[int, ...] = (1, 2)) -> None:
        """Starts to copy. With an empty `path`, only `tail` is kept. Raises OSError if the output is no file."""
        self.path = path
        self.problem = ""
        """Why output is missing in the copy."""
        self.tail = b""
        """The end of the output, even if the copy could not be written."""
        self._room_bytes = START_BYTES_MAX
        self._has_failed = False
        self._last_read: dict[BinaryIO, bytes] = {}
        """The bytes before each position. A file can be emptied and grow again between two polls."""
        self._ended = threading.Event()
        sources: dict[tuple[int, int], BinaryIO] = {}
        with ExitStack() as opened:
            for descriptor in descriptors:
                found = os.fstat(descriptor)
                if stat.S_ISREG(found.st_mode) and (inode := (found.st_dev, found.st_ino)) not in sources:
                    sources[inode] = opened.enter_context(open(f"/proc/self/fd/{descriptor}", "rb", buffering=0))
                    sources[inode].seek(0, os.SEEK_END)
            if not sources:
                raise OSError("the output of the batch job is no file")
            self._sources = [*sources.values()]
            self._opened = opened.pop_all()
        self._write(b"", is_new=True)
        self._thread = threading.Thread(target=self._copy, daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Copies the rest. Call it after the job's exit."""
        self._ended.set()
        self._thread.join(LAST_S)
        if self._thread.is_alive():
            self.problem = "the disk is too slow"

    def _copy(self) -> None:
        try:
            with self._opened:
                is_last = False
                while not is_last:
                    is_last = self._ended.wait(POLL_S)
                    for source in self._sources:
                        self._copy_new(source)
                for source in self._sources:
                    self._copy_end(source)
        except OSError as error:
            self.problem = error.strerror or str(error)

    def _copy_new(self, source: BinaryIO) -> None:
        last = self._last_read.get(source, b"")
        is_rewritten = os.pread(source.fileno(), len(last), source.tell() - len(last)) != last
        if is_rewritten or os.fstat(source.fileno()).st_size < source.tell():
            self.problem = "the job has emptied Slurm's file, as `> /dev/stderr` does: write `>&2`"
            self._last_read[source] = b""
            source.seek(0)
        while self._room_bytes and (data := source.read(min(PIECE_BYTES, self._room_bytes))):
            self._room_bytes -= len(data)
            self._last_read[source] = data[-COMPARED_BYTES:]
            self._write(data)
            if not self._room_bytes:
                note = f"raftkv: this copy is limited to {START_BYTES_MAX // MIB} MiB, and gets the end after the exit"
                self._write(f"\n{note}\n".encode())

    def _copy_end(self, source: BinaryIO) -> None:
        start = os.fstat(source.fileno()).st_size - END_BYTES_MAX
        if start > source.tell():
            source.seek(start)
            self.problem = self.problem or "it was too large, so only Slurm's own file has its middle"
        self._write(source.read(END_BYTES_MAX))

    def _write(self, data: bytes, *, is_new: bool = False) -> None:
        self.tail = (self.tail + data[-TAIL_BYTES:])[-TAIL_BYTES:]
        if self._has_failed or not (self.path and (data or is_new)):
            return
        try:
            if is_new:
                os.makedirs(os.path.dirname(self.path), exist_ok=True)
            # Other hosts of NFS see a write after the close.
            with open(self.path, "xb" if is_new else "ab", opener=open_private) as log:
                log.write(data)
        except OSError as error:
            self._has_failed = True
            self.problem = error.strerror or str(error)
