"""Watches on real members that are killed, stopped, cut off and overtaken: every change once, in order, and nobody pays
for a slow one.
"""

import asyncio
import json
import signal
import time
from pathlib import Path
from statistics import median
from typing import Any

import pytest

import raftkv
from raftkv.common.limits import MIB
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster
from raftkv_jepsen.machines.process import RAFTKV, Process, log_tail, raftkv_environment
from tests.support.processes.terms import move_leader
from tests.support.processes.watchers import Watcher, history, put
from tests.support.processes.workload import LibraryWorkload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

INTERRUPTED = 130


@pytest.fixture
def watchers():
    made: list[Watcher] = []
    yield made
    for watcher in made:
        watcher.close()


CHANGES = ("kill", "move", "pause", "move", "kill", "pause")


def change_leader(cluster: Cluster, how: str) -> None:
    """Another one leads when this returns, and all run."""
    leader = cluster.leader()
    if how == "kill":
        leader.kill()
    elif how == "pause":
        leader.pause()
    else:
        with raftkv.Client(cluster.endpoints) as kv:
            move_leader(kv, cluster.others(leader)[0].name)
    cluster.leader([node for node in cluster.nodes if node is not leader])
    if how == "kill":
        leader.start()
    elif how == "pause":
        leader.resume()
    leader.wait_ready()


def test_changes_of_the_leader_under_a_watch_leave_no_gap_and_no_duplicate(empty_cluster, watchers):
    begin = put(empty_cluster.endpoints, "begin")
    watchers += [Watcher(empty_cluster.endpoints), Watcher(empty_cluster.followers()[0].client_endpoint)]
    with LibraryWorkload(empty_cluster.endpoints, pause_s=0.01) as workload:
        for how in CHANGES:
            workload.wait_acknowledged(80)
            change_leader(empty_cluster, how)
        workload.wait_acknowledged(50)
        workload.stop()
    put(empty_cluster.endpoints, "end")
    expected = history(empty_cluster.endpoints, begin + 1, b"end")
    assert len(expected) > 80 * len(CHANGES)
    for watcher in watchers:
        watcher.wait_for(b"end")
        assert watcher.heard == expected


def test_a_member_that_shuts_down_sends_its_watches_on(empty_cluster, watchers):
    leader = empty_cluster.leader()
    watchers.append(Watcher(empty_cluster.endpoints))
    leader.terminate()
    put(empty_cluster.others(leader)[0].client_endpoint, "after")
    watchers[0].wait_for(b"after")
    assert len(watchers[0].heard) == 1


@pytest.mark.netns
def test_a_watch_on_a_member_that_is_cut_off_moves_on(network, separated, watchers):
    """The client reaches it all the time: it is the member that has to say that it knows nothing any more."""
    follower = separated.followers()[0]
    others = separated.others(follower)
    watchers.append(Watcher(follower.client_endpoint))
    first = put(separated.endpoints, "first")
    watchers[0].wait_for(b"first")
    network.isolate(follower.name, [node.name for node in others])
    put(others[0].client_endpoint, "second")
    watchers[0].wait_for(b"second")
    assert [heard[0] for heard in watchers[0].heard] == [first, first + 1]
    network.heal()


def test_a_watch_on_a_member_that_stands_still_moves_on(empty_cluster, watchers):
    """Not a byte comes any more, also no reset: only the missing signs of life tell."""
    leader = empty_cluster.leader()
    watchers.append(Watcher(empty_cluster.endpoints))
    leader.pause()
    put(",".join(node.client_endpoint for node in empty_cluster.others(leader)), "after")
    watchers[0].wait_for(b"after")
    leader.resume()


@pytest.mark.long
def test_a_stopped_watcher_costs_no_memory_and_delays_nobody(make_cluster, watchers, tmp_path, is_timed):
    # The log that is kept for followers would hide what is kept for the watcher, and so would freed memory in the heap:
    # the values get memory of their own, which the kernel takes back.
    cluster = make_cluster(environment={**SMALL_LOG, "MALLOC_MMAP_THRESHOLD_": "16384"}).start()
    output = tmp_path / "slow.out"
    slow = Process(
        [*RAFTKV, "watch", "big/", "--prefix", "-o", "json"],
        tmp_path / "slow.log",
        environment=raftkv_environment({"RAFTKV_ENDPOINTS": cluster.endpoints}),
        stdout_path=output,
    )
    value, count = "v" * 60_000, 600  # 36 MB
    try:
        watchers.append(Watcher(cluster.endpoints, "big/"))
        with raftkv.Client(cluster.endpoints, timeout=20.0) as kv:

            def is_watching() -> bool:
                kv.put("big/warm", "up")
                return output.stat().st_size > 0

            wait_until(is_watching, "the slow watcher to watch")
            slow.send(signal.SIGSTOP)
            daemons = [node.daemon for node in cluster.nodes]
            before_bytes, delays_s = [anonymous_bytes(daemon.pid) for daemon in daemons], []
            for number in range(count):
                kv.put(f"big/{number % 20}", f"{number} {value}")
                if number % 50 == 0:
                    kv.put(f"big/mark {number}", "")
                    written_at_s = time.monotonic()  # what the disks took is no delay of a watch
                    watchers[0].wait_for(b"big/mark %d" % number)
                    delays_s.append(time.monotonic() - written_at_s)
            kv.put("big/last", "")
            watchers[0].wait_for(b"big/last")

        def grown_bytes() -> list[int]:
            return [anonymous_bytes(daemon.pid) - before for daemon, before in zip(daemons, before_bytes, strict=True)]

        # Until the store has committed them, every member has the last writes in memory.
        wait_until(lambda: max(grown_bytes()) < 12 * MIB, "the members to need no more memory", seen=grown_bytes)
        if is_timed:
            assert median(delays_s) < 1.0, "a delay by the slow watcher would be in each"
        slow.send(signal.SIGCONT)
        wait_until(lambda: "big/last" in log_tail(output), "the slow watcher to catch up", deadline_s=30)
        heard = [json.loads(line) for line in output.read_bytes().splitlines()]
        revisions = [event["mod_revision"] for event in heard]
        assert revisions == list(range(revisions[0], revisions[0] + len(revisions))), "no gap, no duplicate"
    finally:
        slow.kill()


def anonymous_bytes(pid):
    """Resident memory without mapped files, which the store is."""
    (line,) = (line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("RssAnon:"))
    return int(line.split()[1]) * 1024


@pytest.mark.long
def test_a_thousand_watches_and_a_thousand_waits(healthy):
    """On a hundred connections: each hears twenty changes in order; all waits are answered by one write."""

    async def main() -> None:
        clients = [raftkv.connect(healthy.endpoints, timeout=30.0) for _ in range(100)]
        watches = [client.watch("crowd") for client in clients for _ in range(10)]
        await asyncio.gather(*(watch.started() for watch in watches))
        waits = [asyncio.create_task(client.wait("crowd/go", timeout=120)) for client in clients for _ in range(10)]
        for number in range(20):
            await clients[0].put("crowd", str(number))

        async def hear(watch: Any) -> list[int]:
            heard = []
            async for event in watch:
                heard.append(int(event.value))
                if len(heard) == 20:
                    break
            return heard

        for heard in await asyncio.wait_for(asyncio.gather(*map(hear, watches)), 60):
            assert heard == list(range(20))
        await clients[0].put("crowd/go", "1")
        for kv in await asyncio.wait_for(asyncio.gather(*waits), 60):
            assert kv is not None
            assert kv.value == b"1"
        for client in clients:
            await client.close()

    asyncio.run(main())


def test_a_member_that_missed_a_compaction_reports_it_to_a_watch(empty_cluster):
    away = empty_cluster.followers()[0]
    old = put(empty_cluster.endpoints, "k", "1")
    away.kill()
    with raftkv.Client(empty_cluster.endpoints, timeout=20.0) as kv:
        for number in range(5):
            newest = kv.put("k", str(number)).revision
        kv.compact(newest)
    away.start()
    away.wait_ready()
    with raftkv.Client(away.client_endpoint, timeout=20.0) as kv:
        with pytest.raises(raftkv.WatchCompacted) as gone, kv.watch("k", start_revision=old) as watch:
            next(watch)
        assert gone.value.compact_revision == newest
        with kv.watch("k", start_revision=newest) as watch:
            assert next(watch).value == b"4"


def test_the_command_line_goes_on_across_a_leader_change_and_ends_with_ctrl_c(empty_cluster, tmp_path):
    output = tmp_path / "watch.out"
    first = put(empty_cluster.endpoints, "job/1", "a")
    watching = Process(
        [*RAFTKV, "watch", "job/", "--prefix", "--rev", str(first)],
        tmp_path / "watch.log",
        environment=raftkv_environment({"RAFTKV_ENDPOINTS": empty_cluster.endpoints}),
        stdout_path=output,
    )
    try:
        wait_until(lambda: output.read_bytes() == b"PUT\njob/1\na\n", "the first change, written out at once")
        leader = empty_cluster.leader()
        leader.kill()
        put(empty_cluster.endpoints, "job/2", "b")
        with raftkv.Client(empty_cluster.endpoints, timeout=20.0) as kv:
            kv.delete("job/1")
        expected = b"PUT\njob/1\na\nPUT\njob/2\nb\nDELETE\njob/1\n"
        wait_until(lambda: output.read_bytes() == expected, "the others", seen=output.read_bytes)
        watching.send(signal.SIGINT)
        assert watching.wait_exit() == INTERRUPTED
        assert watching.log_text() == ""
    finally:
        watching.kill()
