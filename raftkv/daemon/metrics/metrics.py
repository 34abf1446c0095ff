"""Prometheus metrics of one member, under raftkv's names and, where etcd has the same metric, also under etcd's.

Hot paths only increment plain integers in Counters. At a scrape, a collector reads them and the Gauges that the owner
fills. Names, types and labels of etcd's metrics are those of etcd 3.5.
"""

from dataclasses import dataclass, field
from typing import Any, Callable, Final, Generic, Iterator, Mapping, NamedTuple, TypeVar

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftkv.daemon.metrics.histograms import DISK_BUCKETS, ROUND_TRIP_BUCKETS, Histogram, RecentMaximum, Timings
from raftkv.transport.peers import PeerStatistics


class Counters:
    """Counters that grow during operation."""

    __slots__ = (
        "commit_seconds",
        "leader_changes",
        "loop_stall",
        "proposals_failed",
        "read_seconds",
        "sync_seconds",
        "timings",
        "write_seconds",
    )

    def __init__(self) -> None:
        self.leader_changes = 0
        self.proposals_failed = 0
        self.loop_stall = RecentMaximum()
        self.read_seconds = Histogram(DISK_BUCKETS)
        self.write_seconds = Histogram(DISK_BUCKETS)
        self.sync_seconds = Histogram(DISK_BUCKETS)
        self.timings = Timings()
        self.commit_seconds = self.timings.commit


@dataclass(slots=True, kw_only=True)
class Gauges:
    """Current values for a scrape, filled by the owner."""

    version: str
    cluster_name: str
    node_id: int
    has_leader: bool
    is_leader: bool
    is_learner: bool
    ready: bool
    voters: int
    learners: int
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    revision: int
    proposals_pending: int
    db_size_bytes: int
    db_size_in_use_bytes: int
    quota_bytes: int
    disk_free_bytes: int
    disk_size_bytes: int
    leases: int
    watchers: int
    watchers_slow: int
    waits: int
    compact_revision: int
    digest_agreed_index: int
    diverging_members: int
    damage_found: int
    client_connections: int
    client_connections_accepted: int  # since the start, like all fields below
    client_connections_refused: int
    client_connections_unrecognized: int
    peer_connections_refused: int
    disk_stalled_seconds: float
    transfers_started: int
    last_backup_at: float  # Unix time, 0 if there was none
    snapshots_made: int
    snapshots_installed: int
    snapshots_damaged: int
    snapshot_bytes_sent: int
    snapshot_bytes_received: int
    problems: Mapping[str, int] = field(default_factory=dict)
    peers: Mapping[int, PeerStatistics] = field(default_factory=dict)


_Source = TypeVar("_Source")


class MetricSpec(NamedTuple, Generic[_Source]):
    """One metric: how to read its value, raftkv's name, etcd's name ("": none), help text."""

    read: Callable[[_Source], float]
    name: str
    etcd_name: str
    help: str


# etcd types the committed and applied index as gauges although their names end in _total.
GAUGES: Final[tuple[MetricSpec[Gauges], ...]] = (
    MetricSpec(lambda g: g.has_leader, "raftkv_has_leader", "etcd_server_has_leader", "1 while a leader is known"),
    MetricSpec(lambda g: g.is_leader, "raftkv_is_leader", "etcd_server_is_leader", "1 on the leader"),
    MetricSpec(lambda g: g.is_learner, "raftkv_is_learner", "etcd_server_is_learner", "1 on a member without a vote"),
    MetricSpec(lambda g: g.ready, "raftkv_ready", "", "1 while /readyz says ok"),
    MetricSpec(
        lambda g: g.voters, "raftkv_voters", "", "Members of the cluster with a vote, as this member knows them"
    ),
    MetricSpec(lambda g: g.learners, "raftkv_learners", "", "Members of the cluster without a vote"),
    MetricSpec(lambda g: g.term, "raftkv_term", "", "Raft term"),
    MetricSpec(
        lambda g: g.last_backup_at,
        "raftkv_last_backup_timestamp_seconds",
        "",
        "When the last backup was downloaded from this member, 0 if none was",
    ),
    MetricSpec(
        lambda g: g.commit_index,
        "raftkv_commit_index",
        "etcd_server_proposals_committed_total",
        "Last committed index of the log",
    ),
    MetricSpec(
        lambda g: g.applied_index,
        "raftkv_applied_index",
        "etcd_server_proposals_applied_total",
        "Last applied index of the log",
    ),
    MetricSpec(lambda g: g.last_index, "raftkv_last_index", "", "Last index of the log"),
    MetricSpec(
        lambda g: g.revision, "raftkv_revision", "etcd_debugging_mvcc_current_revision", "Revision of the store"
    ),
    MetricSpec(
        lambda g: g.proposals_pending,
        "raftkv_proposals_pending",
        "etcd_server_proposals_pending",
        "Writes in progress",
    ),
    MetricSpec(
        lambda g: g.db_size_bytes,
        "raftkv_db_size_bytes",
        "etcd_mvcc_db_total_size_in_bytes",
        "Size of the store's file",
    ),
    MetricSpec(
        lambda g: g.db_size_in_use_bytes,
        "raftkv_db_size_in_use_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Bytes of the store's pages that are in use",
    ),
    MetricSpec(
        lambda g: g.quota_bytes,
        "raftkv_quota_bytes",
        "etcd_server_quota_backend_bytes",
        "Size of the store above which writes are refused",
    ),
    MetricSpec(
        lambda g: g.disk_free_bytes,
        "raftkv_disk_free_bytes",
        "",
        "Free space of the data directory's file system; 0 also if the file system does not answer",
    ),
    MetricSpec(lambda g: g.disk_size_bytes, "raftkv_disk_size_bytes", "", "Size of the data directory's file system"),
    MetricSpec(
        lambda g: g.disk_stalled_seconds,
        "raftkv_disk_stalled_seconds",
        "",
        "Duration of the running fsync of the log, if it exceeds fsync_stall_ms_max",
    ),
    MetricSpec(lambda g: g.leases, "raftkv_leases", "", "Active leases"),
    MetricSpec(lambda g: g.watchers, "raftkv_watchers", "etcd_debugging_mvcc_watcher_total", "Active watches"),
    MetricSpec(
        lambda g: g.watchers_slow,
        "raftkv_watchers_slow",
        "etcd_debugging_mvcc_slow_watcher_total",
        "Watches that read history because they start at an old revision or do not keep up",
    ),
    MetricSpec(lambda g: g.waits, "raftkv_waits", "", "Pending server-side waits"),
    MetricSpec(
        lambda g: g.compact_revision,
        "raftkv_compact_revision",
        "etcd_debugging_mvcc_compact_revision",
        "Older revisions were compacted",
    ),
    MetricSpec(
        lambda g: g.digest_agreed_index,
        "raftkv_digest_agreed_index",
        "",
        "Newest log index at which this member's store is known to match that of a quorum; 0: none yet",
    ),
    MetricSpec(
        lambda g: g.diverging_members,
        "raftkv_diverging_members",
        "",
        "On the leader: members whose store differs from the leader's",
    ),
    MetricSpec(
        lambda g: g.damage_found,
        "raftkv_damage_found",
        "",
        "How often this member has found damage in its data, since the folder `damaged` of the data directory was deleted",
    ),
    MetricSpec(
        lambda g: g.client_connections, "raftkv_client_connections", "", "Open client connections of all protocols"
    ),
)

COUNTERS: Final[tuple[MetricSpec[tuple[Gauges, Counters]], ...]] = (
    MetricSpec(
        lambda s: s[1].leader_changes,
        "raftkv_leader_changes",
        "etcd_server_leader_changes_seen",
        "Leader changes seen by this member",
    ),
    MetricSpec(
        lambda s: s[1].proposals_failed,
        "raftkv_proposals_failed",
        "etcd_server_proposals_failed",
        "Proposed writes that failed",
    ),
    MetricSpec(
        lambda s: s[0].client_connections_accepted,
        "raftkv_client_connections_accepted",
        "",
        "Accepted client connections",
    ),
    MetricSpec(
        lambda s: s[0].client_connections_refused,
        "raftkv_client_connections_refused",
        "",
        "Client connections closed at once because too many were open",
    ),
    MetricSpec(
        lambda s: s[0].client_connections_unrecognized,
        "raftkv_client_connections_unrecognized",
        "",
        "Client connections with an unknown protocol",
    ),
    MetricSpec(
        lambda s: s[0].peer_connections_refused,
        "raftkv_peer_connections_refused",
        "",
        "Refused connections on the peer port",
    ),
    MetricSpec(
        lambda s: s[0].transfers_started,
        "raftkv_leader_handovers",
        "",
        "Leadership transfers started by this member itself, because of a faulty disk, a member with a higher priority, or a shutdown",
    ),
    MetricSpec(lambda s: s[0].snapshots_made, "raftkv_snapshots_made", "", "Snapshots made for slow followers"),
    MetricSpec(
        lambda s: s[0].snapshots_installed,
        "raftkv_snapshots_installed",
        "",
        "Received snapshots that were installed",
    ),
    MetricSpec(
        lambda s: s[0].snapshots_damaged,
        "raftkv_snapshots_damaged",
        "",
        "Received snapshots with a wrong checksum",
    ),
    MetricSpec(
        lambda s: s[0].snapshot_bytes_sent,
        "raftkv_snapshot_sent_bytes",
        "",
        "Snapshot bytes sent, including retransmissions",
    ),
    MetricSpec(
        lambda s: s[0].snapshot_bytes_received,
        "raftkv_snapshot_received_bytes",
        "",
        "Snapshot bytes received, including retransmissions",
    ),
)

HISTOGRAMS: Final[tuple[tuple[Callable[[Counters], Histogram], str, str, str], ...]] = (
    (
        lambda counters: counters.write_seconds,
        "raftkv_write_seconds",
        "",
        "On the leader: from the arrival of a write to its answer; the oldest write of each log entry",
    ),
    (
        lambda counters: counters.read_seconds,
        "raftkv_read_confirm_seconds",
        "",
        "Confirmation by a majority that linearizable reads may be answered; one for all reads that waited for it",
    ),
    (
        lambda counters: counters.sync_seconds,
        "raftkv_wal_sync_seconds",
        "etcd_disk_wal_fsync_duration_seconds",
        "fdatasync of the log",
    ),
    (
        lambda counters: counters.commit_seconds,
        "raftkv_store_commit_seconds",
        "etcd_disk_backend_commit_duration_seconds",
        "Durable commit of the store",
    ),
    (
        lambda counters: counters.timings.copy,
        "raftkv_store_copy_seconds",
        "etcd_disk_backend_snapshot_duration_seconds",
        "Compact copy of the store, for a snapshot or a backup",
    ),
    (
        lambda counters: counters.timings.defragment,
        "raftkv_defragment_seconds",
        "etcd_disk_backend_defrag_duration_seconds",
        "Successful defragmentation of the store",
    ),
    (
        lambda counters: counters.timings.apply,
        "raftkv_entry_apply_seconds",
        "",
        "Applying one log entry",
    ),
)

PEER_GAUGES: Final[tuple[MetricSpec[PeerStatistics], ...]] = (
    MetricSpec(lambda p: p.connected, "raftkv_peer_connected", "", "1 while there is a connection to the peer"),
    MetricSpec(lambda p: p.queued_bytes, "raftkv_peer_queued_bytes", "", "Bytes queued for the peer"),
)

SENT: Final[tuple[MetricSpec[PeerStatistics], ...]] = (
    MetricSpec(
        lambda p: p.bytes_sent, "raftkv_peer_sent_bytes", "etcd_network_peer_sent_bytes", "Bytes sent to a peer"
    ),
    MetricSpec(lambda p: p.messages_sent, "raftkv_peer_sent_messages", "", "Messages sent to a peer"),
    MetricSpec(
        lambda p: p.messages_dropped,
        "raftkv_peer_dropped_messages",
        "etcd_network_peer_sent_failures",
        "Dropped messages to a peer",
    ),
    MetricSpec(lambda p: p.connects, "raftkv_peer_connects", "", "Connections made to a peer"),
)

RECEIVED: Final[tuple[MetricSpec[PeerStatistics], ...]] = (
    MetricSpec(
        lambda p: p.bytes_received,
        "raftkv_peer_received_bytes",
        "etcd_network_peer_received_bytes",
        "Bytes received from a peer",
    ),
    MetricSpec(lambda p: p.messages_received, "raftkv_peer_received_messages", "", "Messages received from a peer"),
)


class Metrics(Collector):
    """The metrics registry of one member."""

    def __init__(self, counters: Counters, read_gauges: Callable[[], Gauges]) -> None:
        self._counters = counters
        self._read_gauges = read_gauges
        self._round_trips: dict[int, Histogram] = {}
        # Not the library's global registry, because tests run several members in one process.
        self._registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._registry)
        self._registry.register(self)

    def add(self, further: Collector) -> None:
        """Add another collector."""
        self._registry.register(further)

    def text(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """All metrics except process_*, each under raftkv's name, then under etcd's."""
        gauges, counters = self._read_gauges(), self._counters
        build = GaugeMetricFamily(
            "raftkv_build_info",
            "Always 1; the labels hold version and cluster name",
            labels=("version", "cluster_name"),
        )
        build.add_metric([gauges.version, gauges.cluster_name], 1)
        yield build
        own_id = GaugeMetricFamily("etcd_server_id", "Always 1; the label holds the id", labels=("server_id",))
        own_id.add_metric([f"{gauges.node_id:x}"], 1)
        yield own_id
        for figure in GAUGES:
            for name in _names(figure):
                yield GaugeMetricFamily(name, figure.help, value=figure.read(gauges))
        for counter in COUNTERS:
            for name in _names(counter):
                yield CounterMetricFamily(name, counter.help, value=counter.read((gauges, counters)))
        for read, own_name, etcd_name, text in HISTOGRAMS:
            histogram = read(counters)
            for name in filter(None, (own_name, etcd_name)):
                yield HistogramMetricFamily(name, text, histogram.cumulative(), histogram.total_seconds)
        yield GaugeMetricFamily(
            "raftkv_loop_stall_seconds", "Longest stall of the last minute or two", value=counters.loop_stall.value
        )
        problems = GaugeMetricFamily(
            "raftkv_problems", "Errors in this member's row of `raftkv status`, by code", labels=("code",)
        )
        for code, count in gauges.problems.items():
            problems.add_metric([code], count)
        yield problems
        yield from self._collect_peers(gauges)

    def _collect_peers(self, gauges: Gauges) -> Iterator[Metric]:
        own_id = f"{gauges.node_id:x}"
        peers = [(node_id, f"{node_id:x}", statistics) for node_id, statistics in sorted(gauges.peers.items())]
        for figure in PEER_GAUGES:
            gauge = GaugeMetricFamily(figure.name, figure.help, labels=("To",))
            for _, label, statistics in peers:
                gauge.add_metric([label], figure.read(statistics))
            yield gauge
        for direction, figures in (("To", SENT), ("From", RECEIVED)):
            for figure in figures:
                for name in _names(figure):
                    counter = CounterMetricFamily(name, figure.help, labels=(direction,))
                    for _, label, statistics in peers:
                        counter.add_metric([label], figure.read(statistics))
                    yield counter
        active = GaugeMetricFamily("etcd_network_active_peers", "1 while connected", labels=("Local", "Remote"))
        for _, label, statistics in peers:
            active.add_metric([own_id, label], statistics.connected)
        yield active
        # As in etcd, the member itself is one of them.
        known = GaugeMetricFamily("etcd_network_known_peers", "1 for each member", labels=("Local", "Remote"))
        for label in sorted({own_id, *(label for _, label, _ in peers)}):
            known.add_metric([own_id, label], 1)
        yield known
        yield from self._collect_round_trips(gauges)

    def _collect_round_trips(self, gauges: Gauges) -> Iterator[Metric]:
        """The kernel's round trip times, observed once per peer and scrape. etcd observes them every few seconds."""
        self._round_trips = {
            node_id: self._round_trips.get(node_id, Histogram(ROUND_TRIP_BUCKETS)) for node_id in sorted(gauges.peers)
        }
        for node_id, statistics in gauges.peers.items():
            if statistics.round_trip_seconds is not None:
                self._round_trips[node_id].observe(statistics.round_trip_seconds)
        for name in ("raftkv_peer_round_trip_seconds", "etcd_network_peer_round_trip_time_seconds"):
            family = HistogramMetricFamily(name, "Round trip time to a peer", labels=("To",))
            for node_id, histogram in self._round_trips.items():
                family.add_metric([f"{node_id:x}"], histogram.cumulative(), histogram.total_seconds)
            yield family


def _names(figure: MetricSpec[Any]) -> tuple[str, ...]:
    return (figure.name, figure.etcd_name) if figure.etcd_name else (figure.name,)


__all__ = ["Counters", "Gauges", "Histogram", "Metrics"]
