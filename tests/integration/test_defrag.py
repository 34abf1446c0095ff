"""Space on the disks of real members: pages are reused by themselves, and given back by a defragmentation that nobody
notices.
"""

import asyncio
import contextlib
import json
import threading
import time
from pathlib import Path

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv.errors import NoSpace, RaftKVError
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.disk import DiskFaultUnavailable, SmallDisk
from raftkv_jepsen.machines.node import Node
from tests.support.in_process import run_in_process
from tests.support.processes.figures import figure
from tests.support.processes.ledger import check_everywhere
from tests.support.processes.watchers import Watcher, history, put
from tests.support.processes.workload import LibraryWorkload, gap_s
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

KEYS = 750
VALUE = b"v" * 16 * 1024
FILLED_BYTES = 28 * MIB  # of 29: five pages for each value, in the store and in its history
SCRAPE_INTERVAL_S = 0.2  # /metrics costs a member some milliseconds
ENVIRONMENT = {"RAFTKV_LIMITS_COMMIT_INTERVAL_MS": "100"}
GAP_MAX_S = 1.5


def fill(endpoints: str, keys: int = KEYS) -> None:
    """12 MiB of values."""

    async def run() -> None:
        async with raftkv.connect(endpoints, timeout=30) as kv:
            for start in range(0, keys, 50):
                await asyncio.gather(*(kv.put(b"fill/%d" % number, VALUE) for number in range(start, start + 50)))

    asyncio.run(run())


def in_use(cluster: Cluster) -> list[int]:
    return [figure(node, "raftkv_db_size_in_use_bytes") for node in cluster.nodes]


def empty(cluster: Cluster) -> None:
    """Delete and compact what `fill` has written, and wait until the room is there for reuse."""
    # What is deleted before it was committed takes no room on disk.
    wait_until(lambda: min(in_use(cluster)) > FILLED_BYTES, "all to be committed", seen=lambda: in_use(cluster))
    with raftkv.Client(cluster.endpoints, timeout=30) as kv:
        kv.delete_prefix("fill/")
        revision = kv.put("emptied", "x").revision
        kv.compact(revision)
    wait_until(
        lambda: max(in_use(cluster)) < 2 * MIB,
        "compaction to make room",
        deadline_s=60,
        seen=lambda: in_use(cluster),
        interval_s=SCRAPE_INTERVAL_S,
    )


def store_of(node: Node) -> Path:
    return node.data_directory / "store" / "store.lmdb"


def sizes(cluster: Cluster) -> list[int]:
    return [store_of(node).stat().st_size for node in cluster.nodes]


def digests(cluster: Cluster) -> set[tuple[int, int]]:
    cluster.wait_applied_equal()
    return {(status["applied_index"], status["digest"]) for status in cluster.statuses().values()}


def leftovers(node: Node) -> list[str]:
    return [path.name for path in (node.data_directory / "snapshots").iterdir()]


@pytest.fixture
def shrunk(make_cluster):
    """Three members whose files are far larger than what they hold."""
    cluster = make_cluster(environment=ENVIRONMENT).start()
    fill(cluster.endpoints)
    empty(cluster)
    return cluster


def defrag(*words):
    done = run_in_process("defrag", *words, "-o", "json", environment={})
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.long
def test_free_pages_are_reused_and_the_command_line_gives_them_back(shrunk):
    before = sizes(shrunk)
    assert min(before) > 20 * MIB
    for _ in range(2):
        fill(shrunk.endpoints)
        empty(shrunk)
    # Two more fills without any reuse would make it three times as large. How much of the last one is free already when
    # the next begins depends on the timing of commits: 1.0 to 1.4 were seen.
    assert max(after / size for after, size in zip(sizes(shrunk), before, strict=True)) < 2

    rows = defrag("--all", "--endpoints", shrunk.nodes[1].client_endpoint)
    assert {row["endpoint"] for row in rows} == {node.client_endpoint for node in shrunk.nodes}
    assert all(row["before_bytes"] > 20 * MIB > 4 * MIB > row["after_bytes"] for row in rows)
    (again,) = defrag("--endpoints", shrunk.nodes[0].client_endpoint)
    assert again["before_bytes"] < 4 * MIB


@pytest.fixture
def watched(shrunk):
    made = [Watcher(node.client_endpoint) for node in shrunk.nodes]
    yield made
    for watcher in made:
        watcher.close()


def test_every_member_is_defragmented_under_load(shrunk, watched, is_timed):
    """The files shrink, nothing is lost, nobody is elected, reads, writes and watches go on."""
    begin = put(shrunk.endpoints, "begin")
    before, terms = sizes(shrunk), {status["term"] for status in shrunk.statuses().values()}
    with LibraryWorkload(shrunk.endpoints, writers=4) as workload, raftkv.Client(shrunk.endpoints) as kv:
        workload.wait_acknowledged(200)
        started_s = time.monotonic()
        for node in shrunk.nodes:
            figures = kv.defragment(node.client_endpoint)
            assert figures["before_bytes"] > 20 * MIB
            assert figures["after_bytes"] < 4 * MIB
            with raftkv.Client(node.client_endpoint) as alone:
                assert alone.get("emptied", stale=True) == b"x"
                assert alone.get("emptied") == b"x"
            workload.wait_acknowledged(100)
        gap = gap_s(workload, started_s)
        ledger = workload.stop()
    if is_timed:
        assert gap < GAP_MAX_S, f"the longest time without an acknowledged write: {gap:.3f} s"
    assert {status["term"] for status in shrunk.statuses().values()} == terms, "no election"
    for after, size in zip(sizes(shrunk), before, strict=True):
        assert after < size / 4
    check_everywhere(shrunk, ledger)
    assert len(digests(shrunk)) == 1
    put(shrunk.endpoints, "end")
    expected = history(shrunk.endpoints, begin + 1, b"end")
    for watcher in watched:
        watcher.wait_for(b"end")
        assert [heard for heard in watcher.heard if heard[0] > begin] == expected
    # What was written into the new files is there after a restart of everybody.
    for node in shrunk.nodes:
        node.kill()
    shrunk.start()
    check_everywhere(shrunk, ledger)


def defragment_in_a_thread(node: Node) -> threading.Thread:
    def run() -> None:
        # It is killed in the middle: whatever the client hears is true.
        with contextlib.suppress(RaftKVError), raftkv.Client(node.client_endpoint, timeout=5) as kv:
            kv.defragment(node.client_endpoint, timeout=20)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


@pytest.mark.long
def test_killed_in_the_middle_it_is_the_old_file_or_the_new_one(make_cluster):
    """kill -9 while the copy is written, while it catches up, and around the moment at which it gets the name; log
    bounds are tiny.

    SIGTERM in the middle: exit 0 in time, nothing left behind.
    """
    cluster = make_cluster(environment={**SMALL_LOG, **ENVIRONMENT}).start()
    fill(cluster.endpoints)
    with LibraryWorkload(cluster.endpoints, writers=3) as workload:
        for step in range(4):
            node = cluster.nodes[step % 3]
            workload.wait_acknowledged(50)
            inode = store_of(node).stat().st_ino
            thread = defragment_in_a_thread(node)
            wait_until(lambda: leftovers(node) or not thread.is_alive(), "a copy", interval_s=0.001)  # noqa: B023
            if step >= 2:
                wait_until(lambda: store_of(node).stat().st_ino != inode, "the name", interval_s=0.0005)  # noqa: B023
            node.kill()
            thread.join(25)
            node.start()
            node.wait_ready()
            assert leftovers(node) == []
        ledger = workload.stop()
    node = cluster.followers()[0]
    thread = defragment_in_a_thread(node)
    wait_until(lambda: leftovers(node) or not thread.is_alive(), "a copy", interval_s=0.001)
    assert node.terminate() == 0
    thread.join(25)
    assert leftovers(node) == []
    node.start()
    node.wait_ready()
    check_everywhere(cluster, ledger)
    assert len(digests(cluster)) == 1


def test_without_room_for_a_copy_it_is_refused_with_figures(make_cluster):
    limits = {"RAFTKV_LIMITS_WAL_SEGMENT_BYTES": str(2 * MIB), "RAFTKV_LIMITS_OVERLAY_BYTES_MAX": str(256 * MIB)}
    cluster = make_cluster(size=1, environment={**ENVIRONMENT, **limits})
    try:
        disk = SmallDisk(cluster.directory / "disk", 256 * MIB)
    except DiskFaultUnavailable as error:
        pytest.skip(f"no small disk: {error}")
    cluster.at_close(disk.unmount)
    cluster.nodes[0].data_directory = disk.path / "data"
    cluster.start()
    fill(cluster.endpoints, 2 * KEYS)
    with raftkv.Client(cluster.endpoints) as kv:
        with pytest.raises(NoSpace, match=r"needs \d+ MiB .* has \d+ MiB free") as refused:
            kv.defragment(cluster.endpoints)
        assert refused.value.details["needed_bytes"] > refused.value.details["free_bytes"]
        assert kv.get("fill/7") == VALUE
        kv.put("after", "x")
    assert leftovers(cluster.nodes[0]) == []
