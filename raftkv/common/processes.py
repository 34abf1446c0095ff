"""Reads what Linux says about a process in /proc/PID.

Supervisors and watchdogs import this module without site-packages, so it needs only the standard library.
"""

import os
import signal
import stat
from contextlib import suppress
from typing import Final, Iterable, Iterator, NamedTuple

SHELLS: Final = frozenset(["sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "mksh", "tcsh", "zsh"])


class Process(NamedTuple):
    """What /proc says about a process. Sorting puts older processes first."""

    started_ticks: int
    pid: int
    parent: int
    group: int
    ignored_signals: int
    """One bit for each signal."""
    state: bytes
    caught_signals: int = 0
    session: int = 0
    name: str = ""

    @property
    def identity(self) -> tuple[int, int]:
        """Tells this process from a later one with the same pid."""
        return self.pid, self.started_ticks

    @property
    def handles_sigterm(self) -> bool:
        return self.catches(signal.SIGTERM)

    def catches(self, number: int) -> bool:
        return bool(self.caught_signals >> (number - 1) & 1)

    def ignores(self, number: int) -> bool:
        return bool(self.ignored_signals >> (number - 1) & 1)


def parse_stat(text: bytes) -> Process:
    """Parses the content of /proc/PID/stat. Raises ProcessLookupError if it is empty, because the process is gone."""
    # The program's name stands in parentheses, and can contain anything. So the fields are counted from the state.
    head, _, rest = text.rpartition(b")")
    pid, _, name = head.partition(b"(")
    if not (fields := rest.split()):
        raise ProcessLookupError("the process has exited")
    parent, group, session, started, ignored, caught = (int(fields[index]) for index in (1, 2, 3, 19, 30, 31))
    return Process(started, int(pid), parent, group, ignored, fields[0], caught, session, name.decode(errors="replace"))


def read_process(pid: int) -> Process:
    """Raises OSError if the process has exited, or there is no /proc."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return parse_stat(file.read())


def read_processes(pids: Iterable[int]) -> Iterator[Process]:
    for pid in pids:
        with suppress(OSError):  # it has exited
            yield read_process(pid)


def all_pids() -> list[int]:
    """Returns the pids of all processes on the machine, or an empty list without /proc."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()] if os.path.isdir("/proc/self") else []


def read_file(pid: int, name: str) -> bytes:
    """Returns a file of the process in /proc, or nothing if it has exited or belongs to another user."""
    with suppress(OSError), open(f"/proc/{pid}/{name}", "rb") as file:
        return file.read()
    return b""


def is_shell(pid: int) -> bool:
    with suppress(OSError):  # it has exited, or belongs to another user
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")).removesuffix(" (deleted)") in SHELLS
    return False


def pipe_at(path: str) -> str | None:
    """Returns the name of the pipe behind a descriptor. It does not follow the link, because a disk can hang."""
    with suppress(OSError):
        if (target := os.readlink(path)).startswith("pipe:"):
            return target
    return None


def children_of(pid: int) -> list[int]:
    """Returns the children of a process's first thread."""
    return [*map(int, read_file(pid, f"task/{pid}/children").split())]


def cpu_seconds_of(pid: int) -> float:
    """Returns the CPU time of a process without that of its children, or 0 if it has exited."""
    user_and_system = read_file(pid, "stat").rpartition(b")")[2].split()[11:13]
    return sum(map(int, user_and_system)) / os.sysconf("SC_CLK_TCK")


def paths_open_for_writing(pid: int) -> Iterator[str]:
    """The real paths that a process can write through a descriptor or a shared mapping, as far as /proc shows them."""
    with suppress(OSError):  # it has exited, or belongs to another user
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            link = f"/proc/{pid}/fd/{descriptor}"
            with suppress(OSError):  # it was closed meanwhile
                if os.lstat(link).st_mode & stat.S_IWUSR:  # The link has the mode in which the file was opened.
                    yield os.readlink(link)
        with open(f"/proc/{pid}/maps", "rb") as mappings:
            for line in mappings:
                fields = line.rstrip(b"\n").split(maxsplit=5)  # addresses, permissions, offset, device, inode, path
                if len(fields) == 6 and b"w" in fields[1] and b"s" in fields[1]:
                    yield os.fsdecode(fields[5])
