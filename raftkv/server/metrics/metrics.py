"""Prometheus metrics of one member. A scrape reads the member's state; hot paths only update integers and histograms.

A metric that etcd has, too, also appears under etcd's name (etcd_metrics.py).
"""

from collections import Counter
from typing import Iterator

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

import raftkv
from raftkv.common.printable import printable
from raftkv.common.queued_output import dropped_lines
from raftkv.common.units import NodeId
from raftkv.server.api.limit_use import (
    ROLES_SHOWN_MAX,
    ExpiringUse,
    LimitUse,
    use_of_expiring_keys,
    use_of_limits,
    use_of_roles,
)
from raftkv.server.api.status import MemberStatusView
from raftkv.server.api.usage import ROWS_MAX, Usage
from raftkv.server.member.member import Member
from raftkv.server.metrics.etcd_metrics import ETCD_NAMES, add_etcd_metrics, text_of_counters
from raftkv.server.metrics.scrape import Scrape
from raftkv.server.metrics.work_metrics import QueueGauges, add_pools
from raftkv.server.protocols.client_port import ClientPort
from raftkv.server.protocols.etcd.rpc_stats import CallCounts
from raftkv.server.raft.state import LEARNER
from raftkv.server.storage import damage_notes
from raftkv.server.support.histograms import ROUND_TRIP_BUCKETS, Histogram


class Metrics(Collector):
    """The metrics registry of one member."""

    def __init__(
        self,
        member: Member,
        view: MemberStatusView,
        usage: Usage,
        port: ClientPort,
        calls: CallCounts | None,
        queues: QueueGauges,
    ) -> None:
        """`calls` has the counters of etcd's API; None if that API is not served."""
        self._member = member
        self._view = view
        self._usage = usage
        self._port = port
        self._calls = calls
        self._queues = queues
        self._round_trips: dict[NodeId, Histogram] = {}
        self._registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._registry)
        self._registry.register(self)

    def text(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry) + text_of_counters(self._view, self._calls).encode()

    def collect(self) -> Iterator[Metric]:
        scrape, member, view = Scrape(ETCD_NAMES), self._member, self._view
        _add_consensus(scrape, member, view)
        _add_store(scrape, member)
        _add_usage(scrape, member, self._usage)
        _add_work(scrape, member, self._queues)
        _add_snapshots(scrape, member)
        _add_disk(scrape, member, view)
        _add_clients(scrape, member, self._port)
        add_etcd_metrics(scrape, member, view, self._calls)
        self._add_peers(scrape)
        scrape.counter("raftkv_log_lines_dropped", "Log lines lost to a stopped reader or a full disk", dropped_lines())
        return iter(scrape.families)

    def _add_peers(self, scrape: Scrape) -> None:
        peers = self._member.peers.statistics()
        # Each scrape adds one sample per peer to these histograms: the TCP round trip time that the kernel reports.
        # etcd takes a sample every few seconds instead.
        self._round_trips = {
            peer: self._round_trips.get(peer) or Histogram(ROUND_TRIP_BUCKETS) for peer in sorted(peers)
        }
        for peer, statistics in peers.items():
            if statistics.round_trip_seconds is not None:
                self._round_trips[peer].observe(statistics.round_trip_seconds)
        round_trips = {(f"{peer:x}",): histogram for peer, histogram in self._round_trips.items()}
        scrape.histogram("raftkv_peer_round_trip_seconds", "Round trip time to a peer", round_trips, "To")
        for add, name, text, field, label in (
            (scrape.gauge, "raftkv_peer_connected", "1 while there is a connection to the peer", "connected", "To"),
            (scrape.gauge, "raftkv_peer_queued_bytes", "Bytes queued for the peer", "queued_bytes", "To"),
            (scrape.counter, "raftkv_peer_sent_bytes", "Bytes sent to a peer", "bytes_sent", "To"),
            (scrape.counter, "raftkv_peer_sent_messages", "Messages sent to a peer", "messages_sent", "To"),
            (scrape.counter, "raftkv_peer_dropped_messages", "Dropped messages to a peer", "messages_dropped", "To"),
            (scrape.counter, "raftkv_peer_connects", "Connections made to a peer", "connects", "To"),
            (scrape.counter, "raftkv_peer_received_bytes", "Bytes received from a peer", "bytes_received", "From"),
            (
                scrape.counter,
                "raftkv_peer_received_messages",
                "Messages received from a peer",
                "messages_received",
                "From",
            ),
        ):
            add(name, text, {(f"{peer:x}",): getattr(peers[peer], field) for peer in sorted(peers)}, label)
        refused = self._member.peers.connections_refused
        scrape.counter("raftkv_peer_connections_refused", "Refused connections on the peer port", refused)


def _add_consensus(scrape: Scrape, member: Member, view: MemberStatusView) -> None:
    gauge, counter, raft = scrape.gauge, scrape.counter, member.raft
    counters, stats, configuration = member.counters, member.service.stats, raft.configuration
    build = {(raftkv.__version__, member.cluster_name): 1}
    gauge("raftkv_build_info", "Always 1; the labels hold version and cluster name", build, "version", "cluster_name")
    problems = Counter((error.partition(":")[0],) for error in view.errors())
    gauge("raftkv_problems", "Errors in this member's row of `raftkv status`, by code", problems, "code")
    slow = {(each["name"], each["slow"]): 1 for each in view.delays() if each["slow"]}
    text = "1 for each member, this one or a peer, whose cpu, disk or link is much slower than a majority's"
    gauge("raftkv_member_slow", text, slow, "member", "resource")
    gauge("raftkv_has_leader", "1 while a leader is known", view.knows_leader)
    gauge("raftkv_is_leader", "1 on the leader", raft.is_leader)
    gauge("raftkv_is_learner", "1 on a member without a vote", raft.shown_role == LEARNER)
    gauge("raftkv_ready", "1 while /readyz says ok", view.readiness()[0])
    gauge("raftkv_voters", "Members of the cluster with a vote, as this member knows them", len(configuration.voters))
    learners = configuration.learners | configuration.learners_next
    gauge("raftkv_learners", "Members of the cluster without a vote", len(learners))
    gauge("raftkv_term", "Raft term", raft.term)
    gauge("raftkv_commit_index", "Last committed index of the log", raft.commit_index)
    gauge("raftkv_applied_index", "Last applied index of the log", member.storage.store.applied_index)
    gauge("raftkv_last_index", "Last index of the log", raft.log.last_index)
    gauge("raftkv_proposals_pending", "Writes in progress", stats.pending_commands)
    gauge("raftkv_loop_stall_seconds", "Longest stall of the last minute or two", counters.loop_stall.value)
    counter("raftkv_proposals_failed", "Proposed writes that failed", stats.failed_commands)
    counter("raftkv_writes_shed", "Writes refused, or served too late, under overload", counters.writes_shed)
    counter("raftkv_leader_changes", "Leader changes seen by this member", counters.leader_changes)
    counter(
        "raftkv_leader_handovers",
        "Leadership transfers started by this member itself, because of a faulty disk, slowness, "
        "a member with a higher priority, or a shutdown",
        member.replica_loop.leadership.transfers_started,
    )
    scrape.histogram(
        "raftkv_write_seconds",
        "On the leader: from the arrival of a write to its answer; the oldest write of each log entry",
        counters.write_seconds,
    )
    scrape.histogram(
        "raftkv_read_confirm_seconds",
        "Confirmation by a majority that linearizable reads may be answered; one for all reads that waited for it",
        counters.read_seconds,
    )


def _add_store(scrape: Scrape, member: Member) -> None:
    gauge, store, watches, timings = scrape.gauge, member.storage.store, member.storage.watches, member.counters.timings
    has_store = member.service.no_store is None
    gauge(
        "raftkv_has_store",
        "0 while this member waits for its data; the figures of the store are left out then",
        has_store,
    )
    if has_store:
        gauge("raftkv_revision", "Revision of the store", store.revision)
        gauge("raftkv_compact_revision", "Older revisions were compacted", store.compact_revision)
        gauge("raftkv_db_size_bytes", "Size of the store's file", store.db_size_bytes)
        gauge("raftkv_db_size_in_use_bytes", "Bytes of the store's pages that are in use", store.db_size_in_use_bytes)
        gauge("raftkv_leases", "Active leases", len(store.leases))
        gauge("raftkv_tokens", "Tokens known to this member", len(member.authenticator.tokens))
        gauge("raftkv_auth_enabled", "1 while clients have to log in", store.auth.enabled)
        gauge("raftkv_auth_revision", "Revision of users and roles", member.authenticator.auth_revision)
    gauge("raftkv_quota_bytes", "Size of the store above which writes are refused", member.config.limits.quota_bytes)
    gauge("raftkv_waits", "Pending server-side waits", len(watches.waits))
    gauge("raftkv_watchers", "Active watches", watches.count)
    gauge(
        "raftkv_watchers_slow",
        "Watches that read history because they start at an old revision or do not keep up",
        watches.lagging_count,
    )
    gauge(
        "raftkv_digest_agreed_index",
        "Newest log index at which this member's store is known to match that of a quorum; 0: none yet",
        member.replica.digests.agreed_index,
    )
    diverging = member.replica_loop.divergence.mismatches()
    gauge("raftkv_diverging_members", "On the leader: members whose store differs from the leader's", len(diverging))
    scrape.histogram("raftkv_entry_apply_seconds", "Applying one log entry", timings.apply)
    scrape.histogram("raftkv_store_commit_seconds", "Durable commit of the store", timings.commit)
    scrape.histogram("raftkv_store_copy_seconds", "Compact copy of the store, for a snapshot or a backup", timings.copy)
    scrape.histogram("raftkv_defragment_seconds", "Successful defragmentation of the store", timings.defragment)


def _add_usage(scrape: Scrape, member: Member, usage: Usage) -> None:
    service = member.service
    text = "On the leader: compactions because a store was near its quota"
    scrape.counter("raftkv_size_compactions", text, service.space.compactions)
    text = "On the leader: time in which large writes were slowed, until history had given way"
    scrape.counter("raftkv_writes_slowed_seconds", text, service.space.slowed_ms / 1000)
    if service.no_store is not None:
        return
    shows_names = _shows_names(member)
    sizes: Counter[tuple[str, str]] = Counter()
    for rank, row in enumerate(usage.prefixes_for_metrics(), 1):
        if row.prefix is None:
            name = "(others)"
        else:
            name = printable(row.prefix.decode("utf-8", "backslashreplace")) if shows_names else f"#{rank}"
        sizes[name, "live"] += row.live_bytes
        sizes[name, "history"] += row.history_bytes
    text = "Keys (live) and history of the largest prefixes; by rank with users or TLS"
    scrape.gauge("raftkv_prefix_bytes", text, sizes, "prefix", "kind")
    rates = {
        (rate.address if shows_names and rate.user is None else f"#{rank}",): rate.bytes_per_s
        for rank, rate in enumerate(service.writers.rates()[:ROWS_MAX], 1)
    }
    text = "Writes that the largest writers sent to this member in the last minutes; by rank with users or TLS"
    scrape.gauge("raftkv_writer_bytes_per_second", text, rates, "writer")
    _add_limits(scrape, member, shows_names)


def _shows_names(member: Member) -> bool:
    """Whether labels may contain names.

    /metrics needs no login and may be on a port without TLS. So it shows names only if anybody can read all keys.
    """
    return not member.service.access.is_on and "client" not in member.tls


def _add_work(scrape: Scrape, member: Member, queues: QueueGauges) -> None:
    if member.service.no_store is None:
        store = member.storage.store
        # Between the steps of a decision, the pools count grants that are not made yet. This scrape then has no pools.
        is_deciding = store.is_applying and store.pools.requests.pace.done
        lines = {} if is_deciding else store.pools.requests.lines
        queues.add_to(scrape, shows_names=_shows_names(member))
        add_pools(scrape, list(lines.values()) if queues.is_leading() else [], shows_names=_shows_names(member))


def _add_limits(scrape: Scrape, member: Member, shows_names: bool) -> None:
    gauge, store = scrape.gauge, member.storage.store
    limits: dict[tuple[str], LimitUse | ExpiringUse] = {(use.name,): use for use in use_of_limits(store)}
    if expiring := use_of_expiring_keys(store):
        limits[("expiring_keys",)] = expiring[0]
    gauge("raftkv_limit", "A limit of the cluster", {key: use.limit for key, use in limits.items()}, "name")
    gauge("raftkv_limit_used", "What is used of raftkv_limit", {key: use.used for key, use in limits.items()}, "name")
    quotas = use_of_roles(store)
    fullest = list(dict.fromkeys(use.role for use in quotas))[:ROLES_SHOWN_MAX]
    names = {role: printable(role) if shows_names else f"#{rank}" for rank, role in enumerate(fullest, 1)}
    shown = {(names[use.role], use.kind): use for use in quotas if use.role in names}
    text = "Quotas of the roles that are nearest to one; by rank with users or TLS"
    gauge("raftkv_role_quota", text, {key: use.limit for key, use in shown.items()}, "role", "kind")
    text = "What is used of raftkv_role_quota"
    gauge("raftkv_role_quota_used", text, {key: use.used for key, use in shown.items()}, "role", "kind")


def _add_snapshots(scrape: Scrape, member: Member) -> None:
    counter, storage, replica = scrape.counter, member.storage, member.replica
    counter("raftkv_snapshots_made", "Snapshots made for slow followers", storage.snapshots_made)
    counter("raftkv_snapshots_installed", "Received snapshots that were installed", storage.snapshots_installed)
    counter("raftkv_snapshots_damaged", "Received snapshots with a wrong checksum", storage.snapshots_damaged)
    counter("raftkv_snapshot_sent_bytes", "Snapshot bytes sent, including retransmissions", replica.snapshot_bytes_sent)
    received_bytes = replica.snapshot_bytes_received
    counter("raftkv_snapshot_received_bytes", "Snapshot bytes received, including retransmissions", received_bytes)
    scrape.gauge(
        "raftkv_last_backup_timestamp_seconds",
        "When the last backup from this member was saved, stale ones not counted; 0 if none was",
        member.backups.last_at,
    )


def _add_disk(scrape: Scrape, member: Member, view: MemberStatusView) -> None:
    free_bytes, size_bytes = view.space_bytes() or (0, 0)
    scrape.gauge("raftkv_disk_size_bytes", "Size of the data directory's file system", size_bytes)
    scrape.gauge(
        "raftkv_disk_free_bytes",
        "Free space of the data directory's file system; 0 also if the file system does not answer",
        free_bytes,
    )
    scrape.gauge(
        "raftkv_disk_stalled_seconds",
        "Duration of the running fsync of the log, if it exceeds fsync_stall_ms_max",
        member.replica_loop.leadership.stalled_seconds,
    )
    scrape.gauge(
        "raftkv_damage_found",
        "How often this member has found damage in its data, "
        "since the folder `damaged` of the data directory was deleted",
        len(damage_notes.read(member.directory.path)),
    )
    scrape.histogram("raftkv_wal_sync_seconds", "fdatasync of the log", member.counters.sync_seconds)


def _add_clients(scrape: Scrape, member: Member, port: ClientPort) -> None:
    gauge, counter, auth = scrape.gauge, scrape.counter, member.authenticator
    gauge("raftkv_client_connections", "Open client connections of all protocols", port.connections_open)
    for outcome, text, count in (
        ("accepted", "Accepted client connections", port.connections_accepted),
        ("refused", "Client connections closed at once because too many were open", port.connections_refused),
        ("unrecognized", "Client connections with an unknown protocol", port.connections_unrecognized),
    ):
        counter(f"raftkv_client_connections_{outcome}", text, count)
    counter(
        "raftkv_logins",
        "Logins: ok, refused (wrong name or password), turned_away (too many were waiting)",
        {("ok",): auth.logins, ("refused",): auth.logins_refused, ("turned_away",): auth.logins_turned_away},
        "outcome",
    )
    ends: dict[tuple[str, ...], float] = {}
    reloads: dict[tuple[str, ...], float] = {}
    for name, contexts in member.tls.items():
        contexts.reload_if_changed()
        if contexts.not_after is not None:
            ends[(name,)] = contexts.not_after
        reloads[name, "ok"], reloads[name, "failed"] = contexts.reloads, contexts.reloads_failed
    text = "Earliest expiry in a port's certificate chain and CA file, in seconds since 1970"
    gauge("raftkv_certificate_not_after_seconds", text, ends, "port")
    counter("raftkv_certificate_reloads", "Certificate reloads by outcome", reloads, "port", "outcome")
