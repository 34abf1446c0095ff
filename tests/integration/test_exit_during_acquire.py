"""The first key of a lock is written with its lease. A program that exits just then must not leave the lock held."""

import subprocess
import sys

import pytest

import raftkv

PROGRAM = """
import atexit, sys, threading
endpoints, moment = sys.argv[1:]
begun, reached = threading.Event(), threading.Event()

def acquire():
    begun.wait()
    try:
        kv.lock(moment, ttl=600).acquire()
    except raftkv.errors.ClientClosed:
        reached.set()

def write_and_hang(command, timeout):
    write(command, timeout)
    reached.set()
    threading.Event().wait()

def acquire_in_background():
    begun.set()
    print(reached.wait(60))

if moment == "after-the-release":
    atexit.register(acquire_in_background)  # This runs after the handler that the import registers.
import raftkv
from raftkv.client.process import at_exit
from raftkv.client.threads import lease_keepalive
at_exit.REVOKE_S = lease_keepalive.REVOKE_S = 30
kv = raftkv.Client(endpoints, timeout=30)
with kv.lock("another"):
    pass
write, kv._write = kv._write, write_and_hang
threading.Thread(target=acquire, daemon=True).start()
if moment != "after-the-release":
    acquire_in_background()
if moment == "before-close":
    kv.close()
"""


@pytest.mark.parametrize("moment", ["before-the-exit", "before-close", "after-the-release"])
def test_an_unanswered_first_write_leaves_no_lock(healthy, moment):
    done = subprocess.run([sys.executable, "-c", PROGRAM, healthy.endpoints, moment], capture_output=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, b"True\n"), done.stderr
    with raftkv.Client(healthy.endpoints, timeout=20) as kv:
        assert not kv.lock(moment).locked()
