"""`kv.follow` on real members: a change of the leader, and a mapping that a module has made before a fork."""

import subprocess
import sys

import pytest

import raftkv
from raftkv_jepsen.machines.waiting import wait_until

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


def test_it_stays_current_when_the_leader_fails(cluster):
    with raftkv.Client(cluster.endpoints, timeout=30) as kv, kv.follow("config/") as config:
        kv.put("config/rate", "1")
        cluster.leader().kill()
        kv.put("config/rate", "2")
        wait_until(lambda: config.get("config/rate") == b"2", "the new value", deadline_s=60)


def test_parent_and_child_both_follow(shared_cluster):
    command = [sys.executable, "-W", "ignore", "-c", FORKS, shared_cluster.endpoints]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert done.returncode == 0, done.stderr
