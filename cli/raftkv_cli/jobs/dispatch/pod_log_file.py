"""Appends the stream of a pod's log to its copy, without repeating what an earlier stream has brought.

The kubelet begins each line with its time, which is removed here. The time of the last line becomes the modification
time of the file, so that the copy can also be continued by a later process.
"""

import mmap
import os
import re
import time
from datetime import datetime
from typing import BinaryIO, Final

from raftkv.common.limits import MIB

FILE_BYTES_MAX: Final = 32 * MIB
START_BYTES: Final = 1 * MIB
END_BYTES: Final = 8 * MIB
"""A file that reaches FILE_BYTES_MAX is cut to its start and its end, so that the latest output is always there."""
CUT: Final = (
    f"\nraftkv: output is left out here, because this copy is limited to {FILE_BYTES_MAX // MIB} MiB\n".encode()
)
NS_PER_S: Final = 10**9
_TIME: Final = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d) ")
_TIME_BYTES_MAX: Final = len("2027-01-01T00:00:00.000000000+00:00 ")


def _ns_of(found: re.Match[bytes]) -> int:
    seconds = int(datetime.fromisoformat((found[1] + found[3]).decode()).timestamp())
    return seconds * NS_PER_S + int((found[2] or b"").ljust(9, b"0"))


class PodLogFile:
    def __init__(self, file: BinaryIO) -> None:
        """`file` is open for reading and appending, and has no buffer."""
        self.has_refusal = False
        """The stream had a line without a time. The kubelet sends its own errors so, with the status of a success."""
        self._file = file
        found = os.fstat(file.fileno())
        self._last_ns = found.st_mtime_ns if found.st_size else 0
        self._is_repeated = bool(found.st_size)
        """The stream has not passed the last line of the file yet."""
        self._open_line_bytes = 0
        """The file ends with this many bytes of a line, such as a progress bar, that the stream may continue."""
        if found.st_size:
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as whole:
                self._open_line_bytes = found.st_size - whole.rfind(b"\n") - 1
        self._head = b""
        """The start of a line that has no text behind its time yet."""
        self._skip_bytes: int | None = None
        """How much of the present line is still to be dropped. It is None at the start of a line."""

    @property
    def since(self) -> str:
        """The second from which the stream is needed, or "" for all of it."""
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._last_ns // NS_PER_S)) if self._last_ns else ""

    def add(self, data: bytes) -> None:
        """Raises OSError."""
        *whole, rest = (self._head + data).split(b"\n")
        self._head = b""
        kept = []
        latest = None
        for line in [*(each + b"\n" for each in whole), *([rest] if rest else [])]:
            is_whole = line.endswith(b"\n")
            if self._skip_bytes is None:
                # A time counts only with some of its text. Otherwise the next stream would skip that line as copied.
                if not is_whole and b" " not in line[:-1] and len(line) <= _TIME_BYTES_MAX:
                    self._head = line
                    break
                found = _TIME.match(line)
                self._skip_bytes = self._repeated_bytes(found)
                if found and not self._is_repeated:
                    latest = found
                line = line[found.end() if found else 0 :]
            kept.append(line[self._skip_bytes :])
            self._skip_bytes = None if is_whole else max(0, self._skip_bytes - len(line))
        if latest:
            self._last_ns = _ns_of(latest)
        if text := b"".join(kept):
            self._write(text)

    def _repeated_bytes(self, found: re.Match[bytes] | None) -> int:
        """How much of the line with this time is not to be appended."""
        everything = 2**62
        if found is None:
            self.has_refusal = True
            return everything
        if self._is_repeated:
            line_ns = _ns_of(found)
            if line_ns == self._last_ns and self._open_line_bytes:
                return self._open_line_bytes
            # Output and errors have their own times, so only the lines at the start of a stream are compared.
            self._is_repeated = line_ns <= self._last_ns
        return everything if self._is_repeated else 0

    def _write(self, text: bytes) -> None:
        descriptor = self._file.fileno()
        try:
            if (size := os.fstat(descriptor).st_size) + len(text) > FILE_BYTES_MAX:
                text = CUT + os.pread(descriptor, END_BYTES, size - END_BYTES) + text
                self._file.truncate(START_BYTES)
            while text:
                text = text[self._file.write(text) :]
        finally:
            os.utime(descriptor, ns=(self._last_ns, self._last_ns))
