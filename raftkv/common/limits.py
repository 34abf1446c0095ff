"""All limits of a member, with what happens when one is reached.

Messages to a slow peer are dropped, because Raft tolerates loss. Requests of a client are refused with an error. All
limits can be set: the simulator uses tiny ones, so that each is reached within seconds.
"""

from dataclasses import dataclass, fields, replace
from typing import Final, Mapping

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB

# Limits that depend on each other: the smaller one, the larger one, their least difference, and the reason.
_ORDERED: Final = (
    ("value_bytes_max", "request_bytes_max", 0, "a value must fit into a request"),
    ("request_bytes_max", "append_message_bytes_max", 1, "a request must fit into a message between members"),
    ("append_message_bytes_max", "peer_frame_bytes_max", 1, "a message must fit into a frame"),
    ("log_retained_bytes_max", "log_held_bytes_max", 0, "the log that is always retained is also held"),
)


def show_size(number: int) -> str:
    """The shortest text that the configuration accepts for this number of bytes."""
    for unit, unit_bytes in (("GiB", GIB), ("MiB", MIB), ("KiB", KIB)):
        if number % unit_bytes == 0:
            return f"{number // unit_bytes}{unit}"
    return str(number)


def show_limit(name: str, value: int) -> str:
    """NAME=VALUE, as `raftkv limits set` accepts it."""
    return f"{name}={show_size(value) if 'bytes' in name else value}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of one member. Names end in their unit; `_max` is the largest accepted value."""

    # One client request. Over a limit it is refused: `key_too_large`, `value_too_large`, `request_too_large`,
    # `too_many_operations`.
    key_bytes_max: int = 16 * KIB
    value_bytes_max: int = 1 * MIB
    etcd_value_bytes_max: int = 1536 * KIB  # as much as etcd accepts in a request
    request_bytes_max: int = 1536 * KIB
    txn_operations_max: int = 128
    range_reply_bytes_max: int = 4 * MIB  # a larger answer is cut and has `more` set; the client library reads on

    # One client connection. Over a limit, its socket is not read until answers were sent.
    connection_in_flight_requests_max: int = 8192
    connection_in_flight_bytes_max: int = 16 * MIB
    connection_write_buffer_bytes_max: int = 16 * MIB
    client_connections_max: int = 10_000

    # One HTTP/2 connection. Over a limit, new streams are refused with REFUSED_STREAM, incomplete messages with
    # RESOURCE_EXHAUSTED.
    http2_streams_max: int = 16_384
    http2_partial_bytes_max: int = 64 * MIB
    http2_partial_bytes_total_max: int = 256 * MIB  # of all connections; over it, stalled ones are closed
    gzip_bytes_per_second_max: int = 32 * MIB  # of decompressed data; all connections together
    http2_streams_total_max: int = 262_144  # all connections together; over it, each gets a share

    # The whole member. Over a limit, new requests are refused with `overloaded`.
    pending_writes_bytes_max: int = 64 * MIB
    pending_writes_max: int = 100_000
    pending_reads_max: int = 100_000

    # Log replication. Over a limit in flight, the leader waits for acknowledgements.
    entry_bytes_max: int = 1 * MIB
    append_message_bytes_max: int = 2 * MIB
    append_messages_in_flight_max: int = 64
    append_bytes_in_flight_max: int = 16 * MIB
    peer_frame_bytes_max: int = 8 * MIB
    transfer_lag_entries_max: int = 1_000  # no transfer to a member further behind: writes would wait for it
    promotion_lag_entries_max: int = 1_000  # a learner further behind gets no vote: commitment would wait for it
    members_max: int = 64  # learners included; over it: refused with `membership_refused`
    peer_send_queue_bytes_max: int = 64 * MIB  # over it: messages to that peer are dropped

    # Log and snapshots.
    wal_segment_bytes: int = 64 * MIB
    log_retained_bytes_max: int = 64 * MIB  # kept behind the durable applied index for slow followers
    log_retained_entries_max: int = 100_000
    digests_kept_max: int = 4_096  # one per applied entry; older ones are not compared with other members
    log_held_bytes_max: int = 512 * MIB  # kept while a snapshot is made or sent; over it, a new snapshot is needed
    snapshot_chunk_bytes: int = 512 * KIB
    snapshot_chunks_in_flight_max: int = 4
    snapshot_resume_ms_max: int = 60_000  # how long an interrupted transfer can be resumed

    # Store. Over `overlay_bytes_max` the member applies no more entries until its store has committed to disk.
    overlay_bytes_max: int = 64 * MIB
    overlay_records_max: int = 200_000
    commit_interval_ms: int = 1_000
    commit_bytes: int = 16 * MIB
    map_bytes: int = 64 * GIB
    quota_bytes: int = 8 * GIB

    # History. The leader compacts what is older than this, or more than this many revisions.
    history_ms_max: int = 3_600_000
    history_revisions_max: int = 1_000_000

    # Watches and waits. A watch that is further behind than its queue reads history. Over a count, new ones are refused
    # with `overloaded`.
    watchers_max: int = 100_000
    watch_queue_events_max: int = 4_096
    watch_queue_bytes_max: int = 1 * MIB
    watch_fragment_bytes: int = 512 * KIB
    watch_buffer_bytes_max: int = 1 * MIB
    watch_progress_interval_ms: int = 5_000
    etcd_watch_progress_interval_ms: int = 600_000
    waits_max: int = 100_000
    wait_keys_max: int = 1_024

    # Client sessions. Over `sessions_max`, new ones are refused with `too_many_sessions`.
    session_window: int = 1024
    session_answer_bytes_max: int = 1 * MIB
    sessions_max: int = 100_000
    session_ttl_ms: int = 600_000

    # Leases. Over a count, requests are refused with `too_many_leases` or `too_many_keys`. A shorter TTL is raised to
    # the minimum. Once a command has deleted `lease_expiry_keys_max` keys, further leases expire with the next one.
    leases_max: int = 100_000
    lease_keys_max: int = 100_000
    lease_ttl_ms_min: int = 2_000
    lease_expiry_keys_max: int = 2_000
    keep_alive_leases_max: int = 4_096

    # Pools. Over a count, requests are refused. With 1,000 machines and 10,000 waiting requests, a command takes 1 to
    # 3 ms, and 1 ms more for each grant. Listing them all holds the event loop for 0.25 s (bench/pools.py).
    pools_max: int = 1_000
    pool_requests_max: int = 20_000

    # Users and logins. Over a count, new users and roles are refused with `auth_full`, logins with `overloaded`. Over
    # `tokens_max`, the least recently used token is evicted.
    users_max: int = 10_000
    roles_max: int = 10_000
    role_permissions_max: int = 1_024
    logins_pending_max: int = 256
    tokens_max: int = 100_000
    token_ttl_ms: int = 300_000
    login_refusal_ms: int = 1_000  # earliest answer to a refused login

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            assert value > 0, f"limit {field.name} must be positive, is {value}"
        for smaller, larger, margin, why in _ORDERED:
            low, high = getattr(self, smaller), getattr(self, larger)
            assert low + margin <= high, (
                f"{show_limit(smaller, low)} must {'be below' if margin else 'not be above'} "
                f"{show_limit(larger, high)}, because {why}"
            )

    @property
    def readable_key_bytes_max(self) -> int:
        """The longest key that can be read, compared and deleted."""
        return self.key_bytes_max

    @property
    def frame_bytes_max(self) -> int:
        """The largest request that is read from a connection, if only to be refused."""
        return self.request_bytes_max

    def with_etcd_values(self) -> "Limits":
        """These limits with the values that clients of etcd may write."""
        etcd_value_bytes_max = min(self.etcd_value_bytes_max, self.request_bytes_max)
        return replace(self, value_bytes_max=max(self.value_bytes_max, etcd_value_bytes_max))


DEFAULT_LIMITS = Limits()

# What operators may want to change, as docs/reference/configuration.md says it. The others can be set, too.
DOCUMENTED: Final[Mapping[str, str]] = {
    "key_bytes_max": "largest key",
    "value_bytes_max": "largest value",
    "request_bytes_max": "largest request; a transaction counts with all its keys and values",
    "txn_operations_max": "operations in one branch of a transaction",
    "client_connections_max": "connections to the client port; the open files of the process may allow fewer",
    "members_max": "members of the cluster, learners included",
    "log_held_bytes_max": (
        "bytes of log kept while a snapshot is made or sent, or the store is defragmented; above it, "
        "a newer snapshot is made, and a defragmentation is aborted"
    ),
    "map_bytes": "address space reserved for the store; sparse, fixed at the first start",
    "quota_bytes": "size of the store above which puts and new leases are refused",
    "history_ms_max": "how long old revisions are kept; older ones are compacted, and newer ones near the quota",
    "history_revisions_max": "number of old revisions to keep; compaction starts when there are a tenth more",
    "pool_requests_max": "pool requests, granted and waiting",
}
