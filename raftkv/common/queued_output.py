"""Standard error and output of a process that serves others: writing never waits for the reader or the disk.

A thread writes the lines from a queue of limited size. A line is queued only while the queue is below the share of its
rank, so important lines find room when others are already dropped. Dropped lines are counted, and a line in their
place says how many they were.
"""

import atexit
import errno
import io
import os
import select
import signal
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from typing import Any, BinaryIO, Callable, Final, TextIO

QUEUE_BYTES_MAX: Final = 4 << 20
# The ranks of lines, each as the share of the queue up to which such a line is accepted.
ORDINARY: Final = 0.25
REFUSAL: Final = 0.5
ERROR: Final = 0.75
AUDIT: Final = 1.0

WRITE_BYTES_MAX: Final = 4096  # a pipe does not mix a write of this size with those of other processes
FULL_DISK_RETRY_S: Final = 0.2
DRAIN_S_MAX: Final = 1.0
DRAIN_STALL_S: Final = 0.3


class QueuedOutput(io.TextIOBase):
    """A text stream in front of another. `dropped`: how many lines were lost since the start."""

    def __init__(self, stream: TextIO, bytes_max: int) -> None:
        """Raises RuntimeError if no thread can be started."""
        self.dropped = 0
        self.describe_gap: Callable[[int], str] = lambda count: f"raftkv: {describe_gap(count)}\n"
        self._stream = stream
        self._descriptor = stream.fileno()
        self._bytes_max = bytes_max
        self._pid = os.getpid()
        # Its lock is re-entrant, which a signal handler or a finalizer that writes needs.
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        self._bytes = 0  # of the queue, and of the write in progress
        self._gap = 0  # dropped lines that no line has reported yet
        _start_without_signals(threading.Thread(target=self._run, name="raftkv-output", daemon=True))

    def write(self, text: str) -> int:
        """What is not logged but printed is a traceback, a warning or the reason for an exit."""
        self.put(text, ERROR)
        return len(text)

    def put(self, text: str, rank: float) -> None:
        """Queue the text, or drop it."""
        data = text.encode(self._stream.encoding, "backslashreplace")
        if os.getpid() != self._pid:  # a forked child does not have the thread
            self._write(data)
            return
        with self._changed:
            if self._bytes + len(data) > rank * self._bytes_max:
                self.dropped += data.count(b"\n")
                self._gap += data.count(b"\n")
            else:
                self._report_gap()
                self._append(data)
            self._changed.notify_all()

    def drain(self) -> None:
        """Before an exit: wait until everything is written, but only briefly, and only while the reader reads."""
        if os.getpid() != self._pid:
            return
        ends = time.monotonic() + DRAIN_S_MAX
        with self._changed:
            while (self._bytes or self._gap) and (left_s := ends - time.monotonic()) > 0:
                # On a busy machine it may be the writing thread that is late, and not the reader.
                if not self._changed.wait(min(left_s, DRAIN_STALL_S)) and not self._has_room():
                    return

    def _has_room(self) -> bool:
        try:
            return bool(select.select([], [self._descriptor], [], 0)[1])
        except (OSError, ValueError):  # it is closed, or a pipe of Windows
            return False

    @property
    def buffer(self) -> BinaryIO:
        """For the result of a command, which must not be dropped. Writing to it waits."""
        return self._stream.buffer

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return self._stream.isatty()

    def writable(self) -> bool:
        return True

    def _append(self, data: bytes) -> None:
        self._lines.append(data)
        self._bytes += len(data)

    def _report_gap(self) -> None:
        if self._gap:
            count, self._gap = self._gap, 0
            self._append(self.describe_gap(count).encode())

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._gap)
                if not self._lines:
                    self._report_gap()
                data = self._lines.popleft()
                while self._lines and len(data) + len(self._lines[0]) <= WRITE_BYTES_MAX:
                    data += self._lines.popleft()
            lost = self._write(data)
            with self._changed:
                self._bytes -= len(data)
                self.dropped += lost.count(b"\n")
                self._changed.notify_all()

    def _write(self, data: bytes) -> bytes:
        """Returns what can never be written, as to a pipe that was closed."""
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process has made the shared pipe non-blocking
                select.select([], [self._descriptor], [])
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                    break
                time.sleep(FULL_DISK_RETRY_S)
        return data


def describe_gap(count: int) -> str:
    return f"{count} lines were dropped here, because the reader of this output had stopped or its disk was full"


def queue_output(*, stdout: bool = False) -> None:
    """Put a queue in front of `sys.stderr`, and of `sys.stdout` if asked, for the rest of this process.

    That covers logging, prints, warnings and tracebacks. A stream that the program has replaced is left as it is.
    """
    for name in ("stderr", "stdout") if stdout else ("stderr",):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            # Without a thread the process cannot serve either, and must be able to say so.
            with suppress(RuntimeError):
                queued = QueuedOutput(stream, QUEUE_BYTES_MAX)
                setattr(sys, name, queued)
                atexit.register(queued.drain)


def drain_output() -> None:
    """Call it before `os._exit` and `os.exec`, which skip the functions of `atexit`."""
    for stream in _queued():
        stream.drain()


def dropped_lines() -> int:
    """How many lines this process has dropped."""
    return sum(stream.dropped for stream in _queued())


def _queued() -> list[QueuedOutput]:
    streams: tuple[Any, ...] = (sys.stderr, sys.stdout)
    return [stream for stream in streams if isinstance(stream, QueuedOutput)]


def _start_without_signals(thread: threading.Thread) -> None:
    """A signal that is delivered to this thread would not wake the main thread."""
    if sys.platform == "win32":
        thread.start()
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
