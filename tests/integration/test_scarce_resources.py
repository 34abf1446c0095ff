"""Members whose limits are low or used up stay up, say what is missing, and go on when it is back."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys

import pytest

import raftkv
from raftkv.errors import Unreachable
from raftkv_jepsen.machines.cluster import SMALL_LOG
from raftkv_jepsen.machines.process import run_raftkv
from tests.support.processes.bulk import put_all
from tests.support.processes.greeting import GREETING
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

OPEN_FILES = 320


@pytest.mark.long
def test_more_clients_than_open_files(make_cluster):
    """The log begins new segments meanwhile: without a descriptor for them every member would have to stop."""
    cluster = make_cluster(environment=SMALL_LOG)
    for node in cluster.nodes:
        node.launcher = ("prlimit", f"--nofile=64:{OPEN_FILES}")
    cluster.start()
    leader = cluster.leader()
    with contextlib.ExitStack() as idle, leader.connect() as connection:
        for node in cluster.nodes:
            host, port = node.client_endpoint.split(":")
            for _ in range(2 * OPEN_FILES):
                client = idle.enter_context(socket.create_connection((host, int(port))))
                client.sendall(GREETING)
        for number in range(100):
            connection.put(b"key/%d" % number, bytes(16384))
        for node in cluster.nodes:
            # It is served above the limit. A follower that is some entries behind is not ready for a moment.
            wait_until(node.is_ready, "a health check", seen=lambda node=node: node.http_get("/readyz?verbose"))
            assert node.daemon.open_files_count() < OPEN_FILES
        with pytest.raises(Unreachable, match="overloaded"), raftkv.Client(leader.client_endpoint, timeout=3) as kv:
            kv.get("key/1")

    def errors():
        shown = run_raftkv("--endpoints", cluster.endpoints, "status", "-o", "json")
        return [row["errors"] for row in json.loads(shown.stdout)]

    wait_until(lambda: errors() == [[], [], []], "the members to notice that the clients have left", seen=errors)


HOG = """
import sys, threading, time
try:
    while True:
        threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
except RuntimeError:
    print("no more threads", flush=True)
sys.stdin.read()
"""
USER = 100_000 + os.getpid()  # threads are counted for each user, and another run may be under way


@pytest.fixture
def limited_user(make_cluster):
    """The launcher of a user whose number of threads is limited: root's is not."""
    if os.geteuid() != 0 or shutil.which("setpriv") is None:
        pytest.skip("only root can start processes of another user")
    # The change of the user clears the signal that ends children with the test.
    options = ("--pdeathsig=KILL", "--inh-caps=-all,+dac_override", "--ambient-caps=-all,+dac_override")
    return ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", *options, "prlimit", "--nproc=50")


@pytest.mark.long
def test_no_thread_can_be_started(make_cluster, limited_user):
    """LMDB needs one for each copy of the store. Everything else has its threads from the start."""
    cluster = make_cluster(environment=SMALL_LOG)
    os.chown(cluster.directory, USER, USER)
    for node in cluster.nodes:
        node.launcher = limited_user
    cluster.start()
    follower = cluster.followers()[0]
    follower.kill()
    hog = subprocess.Popen([*limited_user, sys.executable, "-c", HOG], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert hog.stdout is not None and hog.stdout.readline()
        # The killed follower counts as active for an election timeout. If the log is compacted within that time, the
        # leader already fails to make its snapshot and transfers the leadership, so the writes have to follow it.
        with raftkv.Client(cluster.endpoints, timeout=30) as kv:
            for first in range(0, 600, 10):
                kv.txn().then(*(raftkv.Put(f"key/{first + number}", bytes(4096)) for number in range(10))).commit()
        leader = cluster.leader()
        leader.wait_compacted(1024 * 1024)  # the follower needs a snapshot
        saved = run_raftkv("--endpoints", leader.client_endpoint, "snapshot", "save", str(cluster.directory / "backup"))
        assert saved.returncode == 1 and b"there are too many processes" in saved.stderr
        follower.launcher = ()
        follower.start()
        wait_until(
            lambda: any("cannot make the snapshot" in node.daemon.log_text() for node in cluster.nodes), "an attempt"
        )
    finally:
        hog.kill()
        hog.communicate()
    cluster.wait_ready()
    cluster.wait_applied_equal()
    assert follower.own_dump() == leader.own_dump()


@pytest.mark.parametrize(
    ("limit", "problem"),
    [("--as=400000000", "address space: 381 MiB"), ("--data=100000000", "private memory: 95 MiB")],
)
def test_a_limit_below_what_a_member_needs_is_refused_at_the_start(make_cluster, limit, problem):
    (node,) = make_cluster(size=1).nodes
    node.launcher = ("prlimit", limit)
    assert node.start().wait_exit(20) == 1
    assert node.daemon.log_text().splitlines()[-1].startswith(f"raftkv serve: {problem}")


def test_too_few_threads_are_refused_at_the_start(make_cluster, limited_user):
    cluster = make_cluster(size=1)
    os.chown(cluster.directory, USER, USER)
    (node,) = cluster.nodes
    node.launcher = (*limited_user, "prlimit", "--nproc=5")
    assert node.start().wait_exit(20) == 1
    assert node.daemon.log_text().splitlines()[-1].startswith("raftkv serve: threads: only ")


READER = """
import sys, lmdb
transaction = lmdb.open(sys.argv[1], subdir=False, readonly=True, max_dbs=8).begin()
print("reading", flush=True)
sys.stdin.read()
"""


def test_a_snapshot_is_installed_while_another_process_reads_the_store(make_cluster):
    """A backup tool, for example.

    The member goes on, and also starts again, while the old store is still open there.
    """
    cluster = make_cluster(environment=SMALL_LOG).start()
    leader = cluster.leader()
    follower = cluster.others(leader)[0]
    put_all(leader, ((b"a/%d" % number, bytes(100)) for number in range(200)), burst=1)
    cluster.wait_applied_equal()
    store = follower.data_directory / "store" / "store.lmdb"
    reader = subprocess.Popen(
        [sys.executable, "-c", READER, str(store)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert reader.stdout is not None and reader.stdout.readline()
        follower.kill()
        put_all(leader, ((b"b/%d" % number, bytes(4096)) for number in range(600)), burst=10)
        leader.wait_compacted(1024 * 1024)  # less than was written, so the follower's entries are gone
        follower.start()
        follower.daemon.wait_logged("installed a snapshot", deadline_s=30)
        cluster.wait_applied_equal()
        follower.kill()
        follower.start()
        follower.wait_ready()
        cluster.wait_applied_equal()
        assert follower.own_dump() == leader.own_dump()
    finally:
        reader.kill()
        reader.communicate()
