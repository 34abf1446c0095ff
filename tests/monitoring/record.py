"""Records /metrics of real clusters in real trouble, for test_alerts.py. As root, for a disk and a network of its own:

    .venv/bin/python -m tests.monitoring.record [TROUBLE ...]

A recording has three parts: calm, trouble, repaired. Each scrape stands for one of Prometheus every 15 seconds, but
they follow one another without that pause: ten minutes take some seconds. Only metrics that the alert rules use are
kept, and in one recording also those of the dashboard. `members-gone` is not recorded but written: its members are no
targets of Prometheus any more, for a quarter of an hour.
"""

import json
import os
import re
import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import groupby
from pathlib import Path

import trustme

import raftkv
from raftkv.common.limits import MIB
from raftkv.errors import NoSpace, RaftKVError
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster, ClusterOptions
from raftkv_jepsen.machines.disk import SmallDisk, SyncFault
from raftkv_jepsen.machines.netns import Network
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import run_raftkv
from raftkv_jepsen.machines.slowness import starved
from tests.support.waiting import wait_until

PROJECT = Path(__file__).parents[2]
RECORDINGS = Path(__file__).parent / "recordings"
DASHBOARD_TROUBLE = "quota-reached"
SCRAPE_SECONDS = 0.4
WRITE_EVERY_SCRAPES = 6
CALM_SCRAPES = 20
MINUTE = 4  # in scrapes

SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)
DATES = ("raftkv_certificate_not_after_seconds", "raftkv_last_backup_timestamp_seconds")
METRIC = re.compile(r"\b(?:raftkv|etcd|process|grpc)_\w+")


def used_metrics(*files: str) -> set[str]:
    """All metrics that are named in these files of deploy/."""
    return {name for file in files for name in METRIC.findall((PROJECT / "deploy" / file).read_text())}


class Recorder:
    """One cluster, and what its members said at each scrape."""

    def __init__(self, cluster: Cluster, metrics: set[str]) -> None:
        self.cluster = cluster
        self._metrics = metrics
        self._series: dict[str, dict[int, str]] = {}
        self._scrapes = 0
        self._marks: list[int] = []
        self._started_at = time.time()
        self._client = raftkv.Client(cluster.endpoints, timeout=1)

    def mark(self) -> None:
        """The trouble begins, or it is over."""
        self._marks.append(self._scrapes)

    def scrape(self, count: int, before_each: Callable[[], object] = lambda: None) -> None:
        """Scrape all members `count` times, with some requests in between."""
        for _ in range(count):
            next_at = time.monotonic() + SCRAPE_SECONDS
            before_each()
            if self._scrapes % WRITE_EVERY_SCRAPES == 0:
                with suppress(RaftKVError):
                    for number in range(10):
                        self._client.put(f"key{number}", "value")
                        self._client.get(f"key{number}")
            for node in self.cluster.nodes:
                self._scrape_node(node)
            self._scrapes += 1
            time.sleep(max(0.0, next_at - time.monotonic()))

    def _scrape_node(self, node: Node) -> None:
        code, text = node.http_get("/metrics") if node.running and not node.paused else (0, "")
        self._add("up", "", node, "1" if code == 200 else "0")
        for name, labels, value in SAMPLE.findall(text if code == 200 else ""):
            if name not in self._metrics:
                continue
            if name in DATES and float(value):
                value = f"{float(value) - self._started_at:.0f}"  # time begins with 0 in the tests of promtool
            self._add(name, labels, node, f"{float(value):.6g}" if "." in value else value)

    def _add(self, name: str, labels: str, node: Node, value: str) -> None:
        series = f'{name}{{job="etcd",instance="{node.name}"{"," if labels else ""}{labels}}}'
        self._series.setdefault(series, {})[self._scrapes] = value

    def save(self, path: Path) -> None:
        """Values are in the notation of promtool."""
        self._client.close()
        series = {name: " ".join(self._notation(values)) for name, values in sorted(self._series.items())}
        text = json.dumps({"scrapes": self._scrapes, "trouble": self._marks, "series": series}, indent=0)
        path.write_text(text + "\n")

    def _notation(self, values: dict[int, str]) -> Iterator[str]:
        """As Prometheus, end a series with a stale marker at the first scrape without it."""
        row = [values.get(at) or ("stale" if at - 1 in values else "_") for at in range(self._scrapes)]
        for value, same in groupby(row):
            count = len(list(same))
            if value == "_":
                yield f"_x{count}"
            else:
                yield value if count == 1 else f"{value}+0x{count - 1}"


@contextmanager
def recorded(trouble: str, cluster: Cluster) -> Iterator[Recorder]:
    """The calm part, then the trouble, which the caller makes; saved in the end."""
    files = ["prometheus/alerts.yaml"] + ["grafana/raftkv.json"] * (trouble == DASHBOARD_TROUBLE)
    with cluster, ExitStack() as stack:
        cluster.start()
        if trouble == DASHBOARD_TROUBLE:
            stack.enter_context(with_work(cluster))
        recorder = Recorder(cluster, used_metrics(*files))
        recorder.scrape(CALM_SCRAPES)
        recorder.mark()
        yield recorder
        recorder.save(RECORDINGS / f"{trouble}.json")


@contextmanager
def with_work(cluster: Cluster) -> Iterator[None]:
    """A queued job and a grant of a pool, for the panels of the dashboard."""
    with raftkv.Client(cluster.endpoints) as kv:
        kv.jobs("train").submit("x")
        kv.pool("gpus").create({"gpu": 8})
        with kv.pool("gpus").acquire({"gpu": 2}, tenant="vision", ttl=600):
            yield


def cluster_with(**environment: str) -> Cluster:
    """Three members; the names of limits are without their prefix."""
    return Cluster(
        ClusterOptions(
            environment={f"RAFTKV_LIMITS_{name}": value for name, value in environment.items()},
            has_short_segments=False,
        )
    )


def rolling_restart(trouble: str) -> None:
    """No trouble: all members are restarted one by one, as in an upgrade."""
    with recorded(trouble, cluster_with()) as recorder:
        leader = recorder.cluster.leader()
        for node in (*recorder.cluster.others(leader), leader):
            node.terminate()
            recorder.scrape(1)
            node.start()
            node.wait_ready()
            recorder.scrape(4 * MINUTE)
        recorder.mark()
        recorder.scrape(20 * MINUTE)


def member_killed(trouble: str) -> None:
    with recorded(trouble, cluster_with()) as recorder:
        leader = recorder.cluster.leader()
        leader.kill()
        recorder.scrape(5 * MINUTE)
        recorder.mark()
        recorder.cluster.start()
        recorder.scrape(5 * MINUTE)


def quorum_lost(trouble: str) -> None:
    with recorded(trouble, cluster_with()) as recorder:
        for node in recorder.cluster.nodes[:2]:
            node.kill()
        recorder.scrape(5 * MINUTE)
        recorder.mark()
        recorder.cluster.start()
        recorder.scrape(5 * MINUTE)


def all_killed(trouble: str) -> None:
    with recorded(trouble, cluster_with()) as recorder:
        for node in recorder.cluster.nodes:
            node.kill()
        recorder.scrape(5 * MINUTE)
        recorder.mark()
        recorder.cluster.start()
        recorder.scrape(5 * MINUTE)


def member_not_scraped(trouble: str) -> None:
    """A fourth member joins, and nobody tells Prometheus."""
    with recorded(trouble, cluster_with()) as recorder:
        cluster = recorder.cluster
        fourth = cluster.add_node("n4", join=cluster.endpoints)
        cluster.at_close(fourth.kill)
        fourth.start()
        fourth.wait_ready()
        cluster.nodes.remove(fourth)
        recorder.scrape(12 * MINUTE)
        recorder.mark()
        cluster.nodes.append(fourth)
        recorder.scrape(3 * MINUTE)


def member_cut_off(trouble: str) -> None:
    """Its peers do not reach a member; Prometheus and clients do."""
    network = Network(3)
    try:
        with (
            network.entered(),
            recorded(trouble, Cluster(ClusterOptions(places=network.places(), has_short_segments=False))) as recorder,
        ):
            follower = recorder.cluster.followers()[0]
            network.isolate(follower.name, [node.name for node in recorder.cluster.others(follower)])
            recorder.scrape(6 * MINUTE)
            recorder.mark()
            network.heal()
            recorder.scrape(6 * MINUTE)
    finally:
        network.close()


def many_elections(trouble: str) -> None:
    """The leadership moves every minute."""
    with recorded(trouble, cluster_with()) as recorder, raftkv.Client(recorder.cluster.endpoints) as kv:
        for _ in range(8):
            kv.move_leader()
            recorder.scrape(MINUTE)
        recorder.mark()
        recorder.scrape(17 * MINUTE)


def slow_fsync(trouble: str) -> None:
    with recorded(trouble, cluster_with()) as recorder:
        node = recorder.cluster.followers()[0]
        with SyncFault(node.daemon, "delay_enter=300000", recorder.cluster.directory):
            recorder.scrape(12 * MINUTE)
        recorder.mark()
        recorder.scrape(8 * MINUTE)


def disk_stalled(trouble: str) -> None:
    """Each fsync takes eight seconds, which stand for five minutes."""
    with recorded(trouble, cluster_with()) as recorder:
        node = recorder.cluster.leader()
        with SyncFault(node.daemon, "delay_enter=8000000", recorder.cluster.directory):
            recorder.scrape(6 * MINUTE)
            recorder.mark()
        recorder.scrape(8 * MINUTE)


def disk_full(trouble: str) -> None:
    """A file of something else fills the disk of a member but for some megabytes."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        disk = SmallDisk(Path(directory) / "disk", 600 * MIB)
        stack.callback(disk.unmount)
        cluster = Cluster(ClusterOptions(environment=SMALL_LOG))
        cluster.nodes[0].data_directory = disk.path / "n1"
        with recorded(trouble, cluster) as recorder:
            other = disk.path / "other"
            other.write_bytes(bytes(500 * MIB))
            recorder.scrape(8 * MINUTE)
            recorder.mark()
            other.unlink()
            recorder.scrape(3 * MINUTE)


def disks_full(trouble: str) -> None:
    """Two of three disks are full. The third member leads, and can commit nothing once the others' logs are full."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = Cluster(ClusterOptions(environment=SMALL_LOG))
        disks = [SmallDisk(Path(directory) / f"disk{number}", 800 * MIB) for number in (0, 1)]
        for node, disk in zip(cluster.nodes, disks, strict=False):
            stack.callback(disk.unmount)
            node.data_directory = disk.path / "data"
        with recorded(trouble, cluster) as recorder:
            for disk in disks:
                disk.fill()
            recorder.scrape(8 * MINUTE)
            recorder.mark()
            for disk in disks:
                disk.free()
            recorder.scrape(3 * MINUTE)


QUOTA_BYTES = 16 * MIB


def fill(recorder: Recorder, kv: raftkv.Client, share: float) -> None:
    """Put large values until that share of the quota is used, or writes are refused."""
    pages = re.compile(r"^raftkv_db_size_in_use_bytes (\S+)$", re.MULTILINE)
    for number in range(1_000):
        with suppress(NoSpace):
            kv.put(f"large{number}", b"v" * 64 * 1024)
        time.sleep(0.05)  # a commit, which updates the size
        found = pages.search(recorder.cluster.nodes[0].http_get("/metrics")[1])
        if found and float(found[1]) > share * QUOTA_BYTES:
            return


def make_room(kv: raftkv.Client) -> None:
    kv.delete_prefix("large")
    kv.compact(kv.range(prefix="key").revision)


def quota_nearly_reached(trouble: str, share: float = 0.85) -> None:
    cluster = cluster_with(QUOTA_BYTES=str(QUOTA_BYTES), COMMIT_INTERVAL_MS="20")
    with recorded(trouble, cluster) as recorder, raftkv.Client(cluster.endpoints) as kv:
        fill(recorder, kv, share)
        recorder.scrape(8 * MINUTE)
        recorder.mark()
        make_room(kv)
        recorder.scrape(5 * MINUTE)


def quota_reached(trouble: str) -> None:
    quota_nearly_reached(trouble, share=1.0)


def certificate_expires(trouble: str) -> None:
    """That of one member in three days, those of the others in a month."""
    authority = trustme.CA()
    with tempfile.TemporaryDirectory() as directory:

        def issue(node: Node, days: int) -> None:
            """Over what was there."""
            expires_at = datetime.now(UTC) + timedelta(days=days)
            issued = authority.issue_cert("127.0.0.1", node.name, not_after=expires_at)
            for kind, blob in (("key", issued.private_key_pem), ("cert", issued.cert_chain_pems[0])):
                blob.write_to_path(f"{directory}/new")
                Path(directory, "new").rename(f"{directory}/{node.name}-{kind}.pem")

        authority.cert_pem.write_to_path(f"{directory}/ca.pem")
        cluster = cluster_with()
        for node in cluster.nodes:
            issue(node, 3 if node.name == "n2" else 30)
            node.environment |= {
                "RAFTKV_PEER_CERT_FILE": f"{directory}/{node.name}-cert.pem",
                "RAFTKV_PEER_KEY_FILE": f"{directory}/{node.name}-key.pem",
                "RAFTKV_PEER_TRUSTED_CA_FILE": f"{directory}/ca.pem",
            }
        with recorded(trouble, cluster) as recorder:
            recorder.scrape(4 * MINUTE)
            recorder.mark()
            issue(cluster["n2"], 30)
            recorder.scrape(3 * MINUTE)


def backups_stopped(trouble: str) -> None:
    """The last backup is three days old, then there is a new one."""
    with recorded(trouble, cluster_with()) as recorder:
        node = recorder.cluster.followers()[0]

        def save(name: str) -> None:
            _run("--endpoints", node.client_endpoint, "snapshot", "save", str(recorder.cluster.directory / name))

        save("first.rkv")
        before = time.time() - 3 * 86_400
        os.utime(node.data_directory / "snapshots" / "last-backup", (before, before))
        recorder.scrape(12 * MINUTE)
        recorder.mark()
        save("second.rkv")
        recorder.scrape(3 * MINUTE)


def clients_refused(trouble: str) -> None:
    """More clients than client_connections_max."""
    with recorded(trouble, cluster_with(CLIENT_CONNECTIONS_MAX="20")) as recorder, ExitStack() as clients:
        host, port = recorder.cluster.nodes[0].client_endpoint.split(":")

        def connect() -> None:
            clients.enter_context(socket.create_connection((host, int(port)))).sendall(b"RKV1")

        for _ in range(25):
            connect()
        recorder.scrape(4 * MINUTE)
        recorder.mark()
        clients.close()
        recorder.scrape(7 * MINUTE)


def member_busy(trouble: str) -> None:
    """The machine has no time for a member, again and again."""
    with recorded(trouble, cluster_with()) as recorder:
        node = recorder.cluster.followers()[0]

        def pause() -> None:
            node.pause()
            time.sleep(0.8)
            node.resume()

        for _ in range(4):
            recorder.scrape(1, pause)
            recorder.scrape(3 * MINUTE)
        recorder.mark()
        recorder.scrape(6 * MINUTE)


def member_slow(trouble: str) -> None:
    """n2 is starved. The members notice each change within seconds, which the scrapes would stretch to minutes."""
    with recorded(trouble, cluster_with()) as recorder:

        def is_named() -> bool:
            return "raftkv_member_slow{" in recorder.cluster["n1"].http_get("/metrics")[1]

        with starved(recorder.cluster["n2"], run_ms=20, stop_ms=300):
            wait_until(is_named, "a slow member", deadline_s=120, interval_s=1)
            recorder.scrape(4 * MINUTE)
        recorder.mark()
        wait_until(lambda: not is_named(), "its recovery", deadline_s=120, interval_s=1)
        recorder.scrape(3 * MINUTE)


def damaged_data(trouble: str) -> None:
    """A bit flips in the store of a member, which repairs itself; then an operator deletes what was kept."""
    with recorded(trouble, cluster_with()) as recorder:
        node = recorder.cluster.followers()[0]
        node.terminate()
        with (node.data_directory / "store" / "store.lmdb").open("r+b") as file:
            file.seek(16)  # the magic number of LMDB
            byte = file.read(1)[0]
            file.seek(16)
            file.write(bytes([byte ^ 1]))
        node.start()
        node.wait_ready()
        recorder.scrape(5 * MINUTE)
        recorder.mark()
        shutil.rmtree(node.data_directory / "damaged")
        recorder.scrape(5 * MINUTE)


def second_cluster(trouble: str) -> None:
    """A backup is restored onto one member of a running cluster; then the member is made a new one."""
    with recorded(trouble, cluster_with()) as recorder:
        cluster = recorder.cluster
        node = cluster.followers()[0]
        backup = str(cluster.directory / "backup.rkv")
        _run("--endpoints", node.client_endpoint, "snapshot", "save", backup)
        node.terminate()
        place = ("--data-dir", str(node.data_directory), "--name", node.name)
        _run("snapshot", "restore", backup, "--replace", *place)
        (node.data_directory / "store" / "former_members.json").unlink()  # or it finds the others, and does not serve
        node.start()
        recorder.scrape(5 * MINUTE)
        recorder.mark()
        node.terminate()
        _run("--endpoints", cluster.others(node)[0].client_endpoint, "member", "remove", node.name)
        node.begin_anew(cluster.others(node)[0])
        node.start()
        recorder.scrape(5 * MINUTE)


def _run(*words: str) -> None:
    ran = run_raftkv(*words)
    assert ran.returncode == 0, ran.stderr


TROUBLES: dict[str, Callable[[str], None]] = {
    function.__name__.replace("_", "-"): function
    for function in (
        *(rolling_restart, member_killed, quorum_lost, all_killed, member_not_scraped, member_cut_off, many_elections),
        *(slow_fsync, disk_stalled, disk_full, disks_full, quota_nearly_reached, quota_reached, certificate_expires),
        backups_stopped,
        *(clients_refused, member_busy, member_slow, damaged_data, second_cluster),
    )
}


if __name__ == "__main__":
    for name in sys.argv[1:] or TROUBLES:
        print(name, flush=True)
        TROUBLES[name](name)
