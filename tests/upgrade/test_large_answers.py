"""Writes with too large an answer change the store as in 0.5.0, which builds every answer whatever its size."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftkv
from raftkv import Get, Put, Range
from raftkv.errors import AnswerDropped
from tests.support.waiting import wait_until

from .installation import installed
from .leadership import move_leader
from .old_version import RELEASE_0_5_0
from .version import DEADLINE_S

pytestmark = pytest.mark.integration

MEMORY_MIB_MAX = 512  # of docs/deployment.md
OLD_CLIENT = """
import sys, raftkv
with raftkv.Client(sys.argv[1], timeout=50) as kv:
    try:
        kv.txn().then(raftkv.Put("by-old-client", ""), *[raftkv.Range(prefix="data/")] * 11).commit()
    except raftkv.errors.AnswerDropped as error:
        print(error.message, kv.get_kv("by-old-client").version)
"""


@pytest.fixture(scope="module")
def old():
    """The last release that builds every answer."""
    return installed(RELEASE_0_5_0)


def fill(kv):
    for number in range(40):
        kv.put(f"data/{number}", b"v" * 100_000)


def peak_mib(node):
    return int(Path(f"/proc/{node.daemon.pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def kill_at_the_memory_limit(cluster):
    """Does what a control group would, until the majority is gone. Then kills the rest."""

    def has_lost_its_majority():
        for node in cluster.nodes:
            if node.running and peak_mib(node) > MEMORY_MIB_MAX:
                node.kill()
        return sum(node.running for node in cluster.nodes) < 2

    wait_until(has_lost_its_majority, "members to run out of memory", deadline_s=2 * DEADLINE_S)
    for node in cluster.nodes:
        if node.running:
            node.kill()


def assert_same_stores(cluster):
    """The members have the same keys, and the same digest of all changes to keys and sessions."""

    def digests():
        return {(status["applied_index"], status["digest"]) for status in cluster.statuses().values()}

    wait_until(lambda: len(cluster.statuses()) == 3 and len(digests()) == 1, "equal digests", seen=digests)
    first, *others = (node.own_dump() for node in cluster.nodes)
    assert others == [first, first]


def test_a_cluster_that_runs_out_of_memory_at_each_start_comes_up(make_cluster, old, new):
    cluster = make_cluster()
    old.start(*cluster.nodes)
    with ThreadPoolExecutor(1) as pool, raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        fill(kv)
        pool.submit(kv.txn().then(Put("written", "once"), *[Range(prefix="data/")] * 127).commit)
        kill_at_the_memory_limit(cluster)
    for node in cluster.nodes:
        node.start()
    kill_at_the_memory_limit(cluster)

    new.start(*cluster.nodes)
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        assert kv.get_kv("written").version == 1
        kv.put("later", "")
    assert_same_stores(cluster)
    assert max(map(peak_mib, cluster.nodes)) < MEMORY_MIB_MAX // 2


def test_a_mixed_cluster_agrees(make_cluster, old, new):
    cluster = make_cluster()
    *news, last = cluster.nodes
    new.start(*news)
    old.start(last)
    move_leader(cluster, news[0])
    with raftkv.Client(cluster.endpoints, timeout=DEADLINE_S) as kv:
        fill(kv)
        with pytest.raises(AnswerDropped, match="the write was applied"):
            kv.txn().then(*[Range(prefix="data/")] * 11, Put("after-the-ranges", "")).commit()
        assert kv.get_kv("after-the-ranges").version == 1
        said = old.run(old.python, "-P", "-c", OLD_CLIENT, cluster.endpoints)
        assert said.startswith("the write was applied") and said.split()[-1] == "1"

        # The new followers build only what the session keeps: the first of these answers, but not the second.
        move_leader(cluster, last)
        for gets in (10, 11):
            assert len(kv.txn().then(Put("mark", ""), *[Get("data/0")] * gets).commit().responses) == gets + 1
        assert kv.delete_prefix("data/1") == 11
    assert_same_stores(cluster)
