"""Ends a command with everything that it started.

The command leads a process group, and an environment variable marks it and all its descendants. The mark finds those
that left the group, such as daemons. Where there is no /proc only the group is found. This file is also a program of
its own, a watchdog that ends the command when the process that holds the lock is killed. It imports little, so that it
starts fast:

    python -I -S process_tree.py MARK GRACE_SECONDS

Its standard input is a pipe from the holder, which writes the process group and, when it ends normally, DONE.
"""

import os
import signal
import sys
import time
from typing import Iterator, Sequence

MARK_VARIABLE = "RAFTKV_HELD_MARK"
POLL_SECONDS = 0.02
DONE = b"."


def all_pids() -> list[int]:
    """Those of the machine. Empty where there is no /proc."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()] if os.path.isdir("/proc/self") else []


def find(group: int, mark: str, among: Sequence[int] = ()) -> Iterator[int]:
    """The pids of the group and of all processes with the mark, without zombies and this process.

    With `among`, only those of these pids.
    """
    for name in map(str, among or all_pids()):
        if int(name) == os.getpid():
            continue
        try:
            state, _parent, its_group = status(name)[:3]
            if state in b"ZX":
                continue
            if (not group or int(its_group) != group) and not has_mark(name, mark.encode()):
                continue
        except OSError:
            continue  # it has ended, or belongs to another user
        yield int(name)


def status(pid: int | str) -> list[bytes]:
    """The fields of /proc/PID/stat, from the state on. Raises OSError."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()


def remaining(group: int, mark: str, known: list[int]) -> list[int]:
    """Those that still run; empty only if there is none. While all of `known` run, no others are read."""
    if not os.path.isdir("/proc/self"):
        return [group] if send(group, mark, 0) else []
    if known and [*find(group, mark, known)] == known:
        return known
    # Twice, because one reading misses a process whose parent starts it and ends meanwhile.
    return [*find(group, mark)] or [*find(group, mark)]


def has_mark(pid: str, mark: bytes) -> bool:
    """A command that runs `raftkv lock` in turn has several marks."""
    with open(f"/proc/{pid}/environ", "rb") as file:
        for variable in file.read().split(b"\0"):
            if variable.startswith(MARK_VARIABLE.encode() + b"="):
                return mark in variable.partition(b"=")[2].split(b":")
    return False


def is_told_by_leader(pid: int) -> bool:
    """Whether it runs under timeout(1), which leads a group and passes SIGTERM on to all of it.

    If the process got SIGTERM directly, too, the one from timeout would end what it has started about the first.
    """
    try:
        leader = os.getpgid(pid)
        with open(f"/proc/{leader}/comm", "rb") as file:
            return leader != pid and file.read() == b"timeout\n" and status(leader)[0] not in b"ZX"
    except OSError:
        return False


def with_mark(mark: str) -> str:
    """The value of the variable for a command that this process starts."""
    return ":".join(filter(None, (os.environ.get(MARK_VARIABLE), mark)))


def send(group: int, mark: str, number: int) -> bool:
    """Sends a signal to all of them. Returns False if there is none."""
    is_any, is_polite = False, number == signal.SIGTERM
    existing = all_pids() if is_polite else []  # what they start in reaction to SIGTERM must not get it
    try:
        if group:  # 0: the command was not started, or is just being started
            os.killpg(group, number)
        is_any = not os.path.isdir("/proc/self")  # there a group of zombies cannot be told from others
    except (ProcessLookupError, PermissionError):
        pass
    found = [*find(group, mark, existing)]
    for pid in [pid for pid in found if not (is_polite and is_told_by_leader(pid))]:
        try:
            if not group or os.getpgid(pid) != group:
                os.kill(pid, number)
        except (ProcessLookupError, PermissionError):
            pass
    return is_any or bool(found)


def terminate(group: int, mark: str, grace_seconds: float) -> None:
    """SIGTERM to all, and SIGKILL to those that are left after `grace_seconds`. A stopped process is continued."""
    ends_at = time.monotonic() + grace_seconds
    send(group, mark, signal.SIGTERM)
    is_any = send(group, mark, signal.SIGCONT)  # this also finds those that were started in reaction
    while is_any and time.monotonic() < ends_at:
        time.sleep(POLL_SECONDS)
        is_any = send(group, mark, 0)
    ends_at = time.monotonic() + grace_seconds + 1  # from now on: a busy machine may have taken longer than all of that
    while is_any:
        is_any = send(group, mark, signal.SIGKILL)  # again: a process may have started another one meanwhile
        if time.monotonic() >= ends_at:
            break
        time.sleep(POLL_SECONDS)


def watch(mark: str, grace_seconds: float) -> None:
    """Waits for the end of the holder. If it did not end normally, everything that the command started is ended."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)  # systemd and others send them to all processes at once
    told = b""
    while data := os.read(0, 100):
        told += data
    if not told.endswith(DONE):
        terminate(int(told or 0), mark, grace_seconds)


if __name__ == "__main__":
    watch(sys.argv[1], float(sys.argv[2]))
