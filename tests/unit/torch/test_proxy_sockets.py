"""A proxy with more connections than its limit of open files allows. The proxy has a process of its own."""

import socket
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from raftkv.torch.proxy import PING

SOFT = 256
PROGRAM = """
import asyncio, os, resource, sys
from contextlib import suppress
from types import SimpleNamespace

sys.modules["torch"] = None
from raftkv.torch.proxy import Proxy

def refuse(*arguments):
    raise PermissionError

def show_limit():
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0], flush=True)

async def main():
    await asyncio.to_thread(int)
    store = SimpleNamespace(_patient=lambda retries: None, _round=SimpleNamespace(is_of_one_start=True))
    async with Proxy(store) as proxy:
        with suppress(OSError):
            while sys.argv[3] == "has no files":
                os.dup(0)
        print(proxy.port, flush=True)
        await asyncio.to_thread(sys.stdin.read)
        show_limit()
    show_limit()

resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
if sys.argv[3] == "may not raise":
    resource.setrlimit = refuse
asyncio.run(main())
"""


def serve(ranks, hard, condition=""):
    """Returns how many ranks got an answer, the soft limits with and after them, and the lines of the log."""
    words = [sys.executable, "-c", PROGRAM, str(SOFT), str(hard), condition]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(words, text=True, **pipes) as process, ExitStack() as stack:
        stack.callback(process.kill)
        address = "127.0.0.1", int(process.stdout.readline())
        served = 0
        for connection in [stack.enter_context(socket.create_connection(address, 60)) for _ in range(ranks)]:
            with suppress(ConnectionError):  # a rank that hangs raises TimeoutError
                connection.sendall(bytes((PING,)) + b"ping")
                served += connection.recv(4) == b"ping"
        limits, log = process.communicate(timeout=60)
    return served, [int(limit) for limit in limits.split()], log.splitlines()


def test_few_ranks_leave_the_limit_as_it_is():
    assert serve(8, 1024) == (8, [SOFT, SOFT], [])


@pytest.mark.parametrize(("ranks", "condition"), [(2 * SOFT, ""), (8, "has no files")])
def test_the_limit_is_raised_only_while_ranks_need_it(ranks, condition):
    served, (during, after), log = serve(ranks, 1024, condition)
    assert (served, after, log) == (ranks, SOFT, []) and during > SOFT


@pytest.mark.parametrize(("hard", "condition"), [(SOFT, ""), (1024, "may not raise")])
def test_ranks_beyond_the_limit_are_refused_with_one_error(hard, condition):
    served, _, (error,) = serve(SOFT + 50, hard, condition)
    assert SOFT - 20 < served < SOFT
    assert "ulimit -Hn" in error
