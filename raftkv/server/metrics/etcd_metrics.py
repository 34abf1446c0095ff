"""Metrics under etcd's names, so that dashboards and alert rules for etcd keep working. Some have no raftkv_ name.

Names, types and labels are those of etcd 3.5. docs/reference/etcd-compat.md lists the metrics that raftkv cannot
provide, and their replacements; a test compares the list with a real etcd.
"""

import resource
from typing import Final

from raftkv.server.api.status import MemberStatusView
from raftkv.server.member.member import Member
from raftkv.server.metrics.scrape import Scrape
from raftkv.server.protocols.etcd.rpc_stats import CallCounts
from raftkv.server.support import system_calls
from raftkv.server.support.histograms import SLOW_APPLY_SECONDS
from raftkv.wire.etcd.versions import CLUSTER_MINOR_VERSION, SERVER_VERSION

ETCD_NAMES: Final = {
    "raftkv_has_leader": "etcd_server_has_leader",
    "raftkv_is_leader": "etcd_server_is_leader",
    "raftkv_is_learner": "etcd_server_is_learner",
    "raftkv_leader_changes": "etcd_server_leader_changes_seen",
    "raftkv_commit_index": "etcd_server_proposals_committed_total",  # etcd exports this as a gauge, despite _total.
    "raftkv_applied_index": "etcd_server_proposals_applied_total",
    "raftkv_proposals_pending": "etcd_server_proposals_pending",
    "raftkv_proposals_failed": "etcd_server_proposals_failed",
    "raftkv_quota_bytes": "etcd_server_quota_backend_bytes",
    "raftkv_db_size_bytes": "etcd_mvcc_db_total_size_in_bytes",
    "raftkv_db_size_in_use_bytes": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "raftkv_revision": "etcd_debugging_mvcc_current_revision",
    "raftkv_compact_revision": "etcd_debugging_mvcc_compact_revision",
    "raftkv_watchers": "etcd_debugging_mvcc_watcher_total",
    "raftkv_watchers_slow": "etcd_debugging_mvcc_slow_watcher_total",
    "raftkv_auth_revision": "etcd_debugging_auth_revision",
    "raftkv_wal_sync_seconds": "etcd_disk_wal_fsync_duration_seconds",
    "raftkv_store_commit_seconds": "etcd_disk_backend_commit_duration_seconds",
    "raftkv_store_copy_seconds": "etcd_disk_backend_snapshot_duration_seconds",
    "raftkv_defragment_seconds": "etcd_disk_backend_defrag_duration_seconds",
    "raftkv_peer_sent_bytes": "etcd_network_peer_sent_bytes",
    "raftkv_peer_received_bytes": "etcd_network_peer_received_bytes",
    "raftkv_peer_dropped_messages": "etcd_network_peer_sent_failures",
    "raftkv_peer_round_trip_seconds": "etcd_network_peer_round_trip_time_seconds",
}

# Names of the gRPC status codes, by number, as in Go.
GRPC_CODES: Final = (
    *("OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists"),
    *("PermissionDenied", "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented"),
    *("Internal", "Unavailable", "DataLoss", "Unauthenticated"),
)


def add_etcd_metrics(scrape: Scrape, member: Member, view: MemberStatusView, calls: CallCounts | None) -> None:
    """Add the metrics that exist only under etcd's names, except those of `text_of_counters`."""
    gauge, counter, storage = scrape.gauge, scrape.counter, member.storage
    own_id, peers = f"{member.raft.node_id:x}", member.peers.statistics()
    gauge("etcd_server_id", "Always 1; the label holds the id", {(own_id,): 1}, "server_id")
    gauge("etcd_server_version", "Always 1; the label holds the version", {(SERVER_VERSION,): 1}, "server_version")
    version = {(CLUSTER_MINOR_VERSION,): 1} if view.is_founded else {}
    gauge("etcd_cluster_version", "Always 1; the label holds the version", version, "cluster_version")
    active = {(own_id, f"{peer:x}"): peers[peer].connected for peer in sorted(peers)}
    gauge("etcd_network_active_peers", "1 while connected", active, "Local", "Remote")
    known = dict.fromkeys(sorted([*active, (own_id, own_id)]), 1)  # As in etcd, a member counts itself as a known peer.
    gauge("etcd_network_known_peers", "1 for each member", known, "Local", "Remote")
    gauge("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot is being installed", storage.is_replacing)
    gauge("etcd_disk_defrag_inflight", "1 during a defragmentation", member.defragmentation.is_running)
    gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log", member.journal.written_bytes)
    gauge("os_fd_used", "Open file descriptors", system_calls.count_open_files())
    gauge("os_fd_limit", "File descriptors that may be open", resource.getrlimit(resource.RLIMIT_NOFILE)[0])

    served, applied = member.service.stats, storage.watches.stats
    slow = storage.timings.apply.count_above(SLOW_APPLY_SECONDS)
    counter("etcd_server_slow_apply", "Entries that took more than 100 ms to apply", slow)
    counter(
        "etcd_server_slow_read_indexes", "Confirmations of reads that were requested again", served.read_rounds_slow
    )
    counter("etcd_server_read_indexes_failed", "Confirmations of reads that failed", served.read_rounds_failed)
    counter("etcd_mvcc_put", "Puts applied", applied.puts)
    counter("etcd_mvcc_delete", "Keys deleted", applied.deletes)
    counter("etcd_mvcc_txn", "Transactions applied", applied.txns)
    counter("etcd_mvcc_range", "Ranges answered, those in transactions not counted", applied.ranges)
    counter("etcd_debugging_mvcc_events", "Events sent to watchers", storage.watches.events_delivered)
    counter("etcd_debugging_lease_granted", "Leases granted", applied.leases_granted)
    counter("etcd_debugging_lease_revoked", "Leases revoked or expired", applied.leases_revoked)
    counter("etcd_debugging_lease_renewed", "Leases renewed by this member as leader", served.leases_renewed)
    counter("etcd_debugging_server_lease_expired", "Leases that expired", applied.leases_expired)

    checks = view.health_checks
    gauge("etcd_server_healthcheck", "1: the last check succeeded", checks.results, "type", "name")
    counts = {(kind, name, "success" if good else "error"): n for (kind, name, good), n in checks.counts.items()}
    counter("etcd_server_healthchecks", "Health checks by result", counts, "type", "name", "status")
    if calls is not None:
        watch = calls.of("/etcdserverpb.Watch/Watch")
        gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams", watch.started - sum(watch.handled))
        counter("etcd_network_client_grpc_received_bytes", "From gRPC clients", calls.received_bytes)
        counter("etcd_network_client_grpc_sent_bytes", "To gRPC clients", calls.sent_bytes)
        requests = {("stream" if streams else "unary", client): n for (streams, client), n in calls.requests.items()}
        counter("etcd_server_client_requests", "Calls by version of the client", requests, "type", "client_api_version")


def text_of_counters(view: MemberStatusView, calls: CallCounts | None) -> str:
    """The counters that are formatted without Prometheus's library.

    The library would add _total to the two health counters, and is too slow for the many gRPC counters.
    """
    checks = view.health_checks
    text = _family("etcd_server_health_success", "Healthy answers of /health", {"": checks.healthy})
    text += _family("etcd_server_health_failures", "Unhealthy answers of /health", {"": checks.unhealthy})
    return text if calls is None else text + grpc_text(calls)


def grpc_text(calls: CallCounts) -> str:
    """The metrics that a gRPC server in Go exports.

    There are about a thousand, because every status code of every method is listed, so that ratios can be computed.
    """
    started, received, sent, handled = {}, {}, {}, {}
    for path, counts in sorted(calls.methods.items()):
        _, service, method = path.split("/")
        labels = f'grpc_method="{method}",grpc_service="{service}",grpc_type="{calls.kinds[path]}"'
        key = f"{{{labels}}}"
        started[key], received[key], sent[key] = counts.started, counts.received, counts.sent
        for code, count in zip(GRPC_CODES, counts.handled, strict=True):
            handled[f'{{grpc_code="{code}",{labels}}}'] = count
    return (
        _family("grpc_server_started_total", "Started calls", started)
        + _family("grpc_server_msg_received_total", "Messages received from clients", received)
        + _family("grpc_server_msg_sent_total", "Messages sent to clients", sent)
        + _family("grpc_server_handled_total", "Completed calls by status code", handled)
    )


def _family(name: str, text: str, samples: dict[str, int]) -> str:
    """One counter in Prometheus's text format."""
    lines = [f"{name}{labels} {value}.0\n" for labels, value in samples.items()]
    return f"# HELP {name} {text}\n# TYPE {name} counter\n" + "".join(lines)
