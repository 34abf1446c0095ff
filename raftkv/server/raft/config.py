"""The settings and the initial state of the consensus core. Times are in ticks, because the core has no clock."""

from dataclasses import dataclass, field
from typing import Any, Callable

from raftkv.common.limits import DEFAULT_LIMITS, Limits
from raftkv.common.units import Index, Milliseconds, NodeId, Term
from raftkv.server.raft.messages import Configuration, Entry, HardState


def no_trace(text: str, **values: Any) -> None:
    """The default trace callback, which discards the message."""


@dataclass(slots=True, kw_only=True)
class RaftConfig:
    """Settings of one member.

    A tick is 25 ms in production: heartbeat 100 ms, election timeout drawn from 1 to 2 s (9.3).
    """

    node_id: NodeId
    heartbeat_ticks: int = 4
    election_timeout_ticks: int = 40  # The randomized timeout lies in [this, 2 * this).
    tick_ms: Milliseconds = 25
    pre_vote: bool = True
    check_quorum: bool = True
    # If the connection from the leader is reset, followers start a pre-vote without waiting for the election timeout.
    # They start one after another, one heartbeat interval apart.
    fast_failover: bool = True
    lease_reads: bool = False
    clock_ms: Callable[[], Milliseconds] | None = None  # A monotonic clock. Only lease reads use it.
    clock_drift_percent_max: int = 10  # The leader lease is shortened by this percentage.
    snapshot_bytes_per_tick: int = 0  # The limit on snapshot traffic to all followers together. 0 means no limit.
    limits: Limits = field(default_factory=lambda: DEFAULT_LIMITS)
    name_of: Callable[[NodeId], str] = str  # Returns a member's name for error messages.
    trace: Callable[..., None] = no_trace
    """Logs infrequent decisions, such as a vote. It is called with a %-format string and the values for it.

    The values `peer`, `leader`, `vote` and `voters` are member ids.
    """

    def __post_init__(self) -> None:
        assert self.node_id > 0, "0 means no member"
        assert 0 < self.heartbeat_ticks < self.election_timeout_ticks, "several heartbeats fit into an election timeout"
        assert self.clock_ms is not None or not self.lease_reads, "lease reads need a clock"


@dataclass(slots=True, kw_only=True)
class SavedState:
    """The state recovered after a restart, from the journal and from the state machine's durable applied index."""

    hard_state: HardState = field(default_factory=HardState)
    # Entries up to this index are compacted or covered by a snapshot. The term of the last one is still known.
    log_start_index: Index = 0
    log_start_term: Term = 0
    entries: list[Entry] = field(default_factory=list)  # Contiguous entries from log_start_index + 1.
    # The configuration at log_start_index, or the initial one. Newer configurations are in `entries`.
    configuration: Configuration
    applied_index: Index = 0  # The last index that is durable in the state machine. It is at least log_start_index.
    # If not 0, the log was damaged and may have lost acknowledged entries. Any lost entry has a term below this value.
    lacks_before: Term = 0
    # True if the state machine's data is lost and cannot be rebuilt from the log, because the log is compacted.
    lacks_store: bool = False
