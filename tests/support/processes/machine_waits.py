"""How long programs waited for a processor or the disk, so that a test can tell a pause of the product from one of a
busy machine.
"""

import os
import tempfile
import threading
import time
from pathlib import Path
from typing import Iterable

SAMPLE_PERIOD_S = 0.01
QUICK_SYNC_S = 0.02


class MachineWaits:
    """Samples the waiting time of all threads of some processes, and how long the disk takes to sync a small file.

    A context manager.
    """

    def __init__(self, pids: Iterable[int]) -> None:
        self._folders = [Path(f"/proc/{pid}/task") for pid in pids]
        self._samples: list[tuple[float, dict[Path, int]]] = []
        self._syncs: list[tuple[float, float]] = []  # begin and end of those that were not quick
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=run, daemon=True) for run in (self._run, self._sync)]

    def __enter__(self) -> "MachineWaits":
        self._sample()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join(10)
        self._sample()

    def _run(self) -> None:
        while not self._is_over.wait(SAMPLE_PERIOD_S):
            self._sample()

    def _sample(self) -> None:
        waited_ns = {thread: ns for folder in self._folders for thread in threads_of(folder) if (ns := read_ns(thread))}
        self._samples.append((time.monotonic(), waited_ns))

    def _sync(self) -> None:
        with tempfile.NamedTemporaryFile() as file:
            while not self._is_over.wait(SAMPLE_PERIOD_S):
                began_s = time.monotonic()
                os.pwrite(file.fileno(), b"x", 0)
                os.fdatasync(file.fileno())
                if time.monotonic() - began_s > QUICK_SYNC_S:
                    self._syncs.append((began_s, time.monotonic()))

    def between(self, since_s: float, until_s: float) -> float:
        """The seconds in which a thread waited, or the disk was slow.

        Threads that waited at once count once, up to a sample too much.
        """
        first = max((number for number, (at, _) in enumerate(self._samples) if at <= since_s), default=0)
        total_ns = 0
        for (_, before), (at, after) in zip(self._samples[first:], self._samples[first + 1 :], strict=False):
            total_ns += max((ns - before[thread] for thread, ns in after.items() if thread in before), default=0)
            if at >= until_s:
                break
        return total_ns / 1e9 + sum(max(0.0, min(end, until_s) - max(begin, since_s)) for begin, end in self._syncs)


def threads_of(folder: Path) -> list[Path]:
    try:
        return list(folder.iterdir())
    except OSError:  # the process has ended
        return []


def read_ns(thread: Path) -> int:
    """The second number; 0 where the kernel does not count, or the thread has ended."""
    try:
        return int((thread / "schedstat").read_text().split()[1])
    except (OSError, IndexError):
        return 0
