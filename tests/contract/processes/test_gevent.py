"""The blocking client under gevent and eventlet, which replace sockets, threads and locks of the whole process."""

import subprocess
import sys

import pytest

from tests.contract.support import raftkv_environment

pytestmark = pytest.mark.integration

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent, raftkv

kv = raftkv.Client(sys.argv[1], timeout=20)

def work(name):
    kv.put(name, "x")
    assert kv.get(name) == b"x"
    with kv.lock("shared", timeout=30) as lock:
        tokens.append(lock.token)

tokens = []
gevent.joinall([gevent.spawn(work, f"greenlet/{number}") for number in range(20)], raise_error=True)
assert tokens == sorted(tokens) and len(set(tokens)) == 20

with kv.lock("long", ttl=2) as lock:
    gevent.sleep(4)
    assert not lock.lost.is_set(), "the lease is renewed by a greenlet"

try:
    with gevent.Timeout(0.2):
        kv.wait("never")
except gevent.Timeout:
    kv.put("after", "the timeout")
    kv.close()
    print("done")
"""


def test_greenlets_share_a_client(healthy):
    command = [sys.executable, "-c", PROGRAM, healthy.endpoints]
    ran = subprocess.run(command, env=raftkv_environment(), capture_output=True, text=True, timeout=90, check=False)
    assert (ran.returncode, ran.stdout) == (0, "done\n"), ran.stderr


STARTS = """
import sys, threading, time
import raftkv

clients = [raftkv.Client(sys.argv[1], timeout=20, lease_process=True) for _ in range(2)]
written = []

def write(kv):
    written.append(kv.start(lambda kv: kv.put("started", "x")).result(30))

threads = [threading.Thread(target=write, args=(kv,)) for kv in clients * 2]
for step in ("start", "join"):
    for thread in threads:
        getattr(thread, step)()
assert len(written) == 4
clients[0].close()
write(clients[1])
with clients[1].lock("kept", ttl=30):
    time.sleep(1.5)  # the next lock looks whether the lease process still runs
    with clients[1].lock("next"):
        print("done")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "patch", ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"]
)
def test_several_clients_start_calls_and_have_a_lease_process(healthy, patch):
    command = [sys.executable, "-c", patch + STARTS, healthy.endpoints]
    ran = subprocess.run(command, env=raftkv_environment(), capture_output=True, text=True, timeout=90, check=False)
    assert (ran.returncode, ran.stdout) == (0, "done\n"), ran.stderr
