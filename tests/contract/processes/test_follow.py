"""`kv.follow` on real members: a change of the leader, and a mapping that a module has made before a fork."""

import subprocess
import sys

import pytest

import raftkv
from tests.contract.support import wait_until

pytestmark = pytest.mark.integration

FORKS = """
import os, sys, raftkv
kv = raftkv.Client(sys.argv[1])
config = kv.follow("forked/")
assert not config
is_child = os.fork() == 0
if is_child:
    config.get("forked/rate")
    kv.put("forked/rate", "2")
next(keys for keys in config.changes() if config.get("forked/rate") == b"2")
config.close()
if is_child:
    os._exit(0)
sys.exit(os.wait()[1])
"""


def test_follow_stays_current_when_the_leader_fails(real_cluster):
    with raftkv.Client(real_cluster.endpoints, timeout=30) as kv, kv.follow("config/") as config:
        kv.put("config/rate", "1")
        real_cluster.leader().kill()
        kv.put("config/rate", "2")
        wait_until(lambda: config.get("config/rate") == b"2", "the new value", deadline_s=60)


def test_parent_and_child_both_follow(shared_cluster):
    command = [sys.executable, "-W", "ignore", "-c", FORKS, shared_cluster.endpoints]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr


def test_a_child_that_is_forked_in_an_outage_has_the_values_of_its_parent(healthy, kv, start):
    kv.put("inherited/rate", "1")
    program = start(sys.executable, "-c", FORKS_IN_AN_OUTAGE)
    program.wait_logged("has read")
    for node in healthy.nodes:
        node.pause()
    program.wait_logged("child: 1 False")
    for node in healthy.nodes:
        node.resume()
    kv.put("inherited/rate", "2")
    assert program.wait_exit(60) == 0, program.log_text()
    assert "child: 2" in program.log_text()
    assert program.log_text().count("are not current") == 2, "once in each process"


FORKS_IN_AN_OUTAGE = """
import os, sys, time, raftkv
config = raftkv.Client().follow("inherited/")
len(config)
assert "logging" in sys.modules, "a fork while the thread imports it would hang the child"
print("has read", flush=True)
while config.is_current:
    time.sleep(0.05)
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
for _ in config.changes():
    print("child:", config.get_text("inherited/rate"), config.is_current, flush=True)
    if config["inherited/rate"] == b"2":
        break
"""
