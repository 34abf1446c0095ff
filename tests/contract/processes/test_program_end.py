"""A program that ends without closing its client leaves nothing that the next one has to wait for, whatever its TTL."""

import subprocess
import sys

import pytest

import raftkv

pytestmark = pytest.mark.integration

BLOCKING = """
import atexit, multiprocessing, sys, threading, raftkv
kv = raftkv.Client(timeout=30)
lock = kv.lock("end", ttl=1000)
lock.acquire()
kv.semaphore("end", 1, ttl=1000).acquire()
"""
ASYNCIO = """
import asyncio, sys, raftkv
async def main():
    kv = raftkv.connect(timeout=30)
    await kv.lock("end", ttl=1000).acquire()
    END
asyncio.run(main())
"""
PROGRAMS = {
    "the last line": (BLOCKING, 0, ""),
    "an uncaught exception": (BLOCKING + "1 / 0", 1, ""),
    "sys.exit": (BLOCKING + "sys.exit(7)", 7, ""),
    "a handler that releases it": (BLOCKING + "atexit.register(lambda: print(lock.release()))", 0, "None\n"),
    "a thread that still works": (
        BLOCKING
        + "guard, main = lock.guard(), threading.main_thread()\n"
        + "threading.Thread(target=lambda: print(main.join(), guard.put('x', 'y').revision > 0)).start()",
        0,
        "None True\n",
    ),
    "a forked child": (
        "import multiprocessing, raftkv\n"
        "take = lambda: raftkv.Client(timeout=30).lock('end', ttl=1000).acquire()\n"
        "child = multiprocessing.get_context('fork').Process(target=take)\n"
        "child.start(); child.join(); print(child.exitcode)",
        0,
        "0\n",
    ),
    "asyncio": (ASYNCIO.replace("END", "pass"), 0, ""),
    "asyncio, an uncaught exception": (ASYNCIO.replace("END", "1 / 0"), 1, ""),
    "asyncio, sys.exit": (ASYNCIO.replace("END", "sys.exit(7)"), 7, ""),
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_leaves_no_lease_when_it_exits(healthy, program):
    text, code, output = PROGRAMS[program]
    done = subprocess.run(
        [sys.executable, "-c", text], env={"RAFTKV_ENDPOINTS": healthy.endpoints}, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (code, output), done.stderr
    with raftkv.Client(healthy.endpoints) as kv:
        assert kv.leases() == []
