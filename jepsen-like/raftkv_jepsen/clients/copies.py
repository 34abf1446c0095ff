"""Copies a process that has used its client, in the ways of which Python is not told.

    python -m raftkv_jepsen.clients.copies KEY COPIES

As a program, the original and all copies increment KEY until a file named KEY exists. Each prints one line per answer:
the new value, or "unknown". The variables RAFTKV_* name the cluster.
"""

import ctypes
import os
import socket
import stat
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Callable, Final

import raftkv
from raftkv.client.process import fork
from raftkv.errors import RaftKVError
from raftkv_jepsen.machines.fork_server import die_with_parent

UNKNOWN: Final = "unknown"
PAUSE_S: Final = 0.02


def fork_in_c() -> int:
    """As os.fork, but without its hooks, like uWSGI. PyDLL keeps the GIL, so that the child has it.

    The caller must be the only thread. If another one waited for the GIL, the child would try to hand it over for ever.
    """
    child: int = ctypes.PyDLL(None).fork()
    assert child >= 0, "the process could not be forked"
    return child


def restore_snapshot(make_copy: Callable[[], int] = fork_in_c) -> int:
    """As `fork_in_c`, but the child is like a restored memory snapshot.

    Its client sees the process id that it knows, and all its TCP connections were closed by the other side.
    """
    if child := make_copy():
        return child
    fork.process_id = os.getpid()
    closed, other_side = socket.socketpair()
    other_side.close()
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # one of them was that of the listing
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as sock:
                    is_tcp = sock.family != socket.AF_UNIX
                if is_tcp:
                    os.dup2(closed.fileno(), descriptor)
    closed.close()
    return 0


def _increment(kv: raftkv.Client, key: str) -> None:
    try:
        os.write(1, b"%d\n" % kv.increment(key))
    except RaftKVError as error:
        if error.may_have_happened:
            os.write(1, f"{UNKNOWN}\n".encode())


def main(key: str, copies: int) -> int:
    kv = raftkv.Client(timeout=2)
    _increment(kv, key)
    children: list[int] = []
    ways: list[Callable[[], int]] = [fork_in_c, restore_snapshot]
    for number in range(copies):
        if not (child := ways[number % len(ways)]()):
            die_with_parent()
            children = []
            break
        children.append(child)
    while not Path(key).exists():
        _increment(kv, key)
        time.sleep(PAUSE_S)
    statuses = [os.waitpid(child, 0)[1] for child in children]
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], int(sys.argv[2])))
