"""What a leader knows about one follower, and how much it may send to it (3.5, 10.2.1).

A follower is in one of three states, as in etcd-io/raft. In *probe*, the leader does not know where the logs agree and
sends one message at a time. In *replicate*, it pipelines messages within a window of messages and bytes. In *snapshot*,
the follower needs compacted entries and gets snapshot chunks instead. Progress only records this state; replication.py
and snapshot.py decide and send.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from raftkv.common.limits import Limits
from raftkv.common.units import Index, Milliseconds, NodeId
from raftkv.server.raft.messages import SnapshotMeta

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
SNAPSHOT: Final = "snapshot"


class Inflight:
    """The last index and the size of each AppendEntries that was sent with entries and is not acknowledged yet."""

    __slots__ = ("messages", "size_bytes")

    def __init__(self) -> None:
        self.messages: deque[tuple[Index, int]] = deque()
        self.size_bytes = 0

    def budget_bytes(self, limits: Limits) -> int:
        """How many bytes the next message may have; 0 when the window is full."""
        if len(self.messages) >= limits.append_messages_in_flight_max:
            return 0
        left_bytes = limits.append_bytes_in_flight_max - self.size_bytes
        if left_bytes >= limits.append_message_bytes_max:
            return limits.append_message_bytes_max
        return left_bytes if left_bytes > 0 else 0

    def add(self, last_index: Index, size_bytes: int) -> None:
        assert not self.messages or last_index > self.messages[-1][0], "entries are sent in order (3.5)"
        self.messages.append((last_index, size_bytes))
        self.size_bytes += size_bytes

    def clear(self) -> None:
        self.messages.clear()
        self.size_bytes = 0


@dataclass(slots=True)
class SnapshotTransfer:
    """Where the transfer of one snapshot to one follower stands; offsets in bytes."""

    snapshot: SnapshotMeta
    acked_offset: int = 0  # The follower has all bytes before this offset.
    requested_offset: int = 0  # The caller was asked to send all bytes before this offset.
    # How often in this tick the leader went back to resend from an earlier offset. The count has a limit. Otherwise
    # every delayed answer, with its outdated offset, would cause another resend.
    rewinds: int = 0
    active_tick: int = 0  # The last tick at which a chunk was sent or acknowledged.
    refusals: int = 0  # How often the follower received the whole snapshot, found it damaged and started over.


@dataclass(frozen=True, slots=True)
class ProgressView:
    """A follower's progress, for status pages. `in_flight` counts the unacknowledged AppendEntries with entries."""

    match_index: Index
    next_index: Index
    state: str
    in_flight: int
    recently_active: bool
    unhealthy: bool


class Progress:
    """The leader's record of one follower's replication progress. Invariant: match_index < next_index."""

    __slots__ = (
        "acked_round",
        "answered_tick",
        "append_due",
        "catch_up_index",
        "commit_sent",
        "inflight",
        "is_probe_repeated",
        "lease_until_ms",
        "match_index",
        "moved_tick",
        "next_index",
        "node_id",
        "paused_transfer",
        "probe_tick",
        "state",
        "transfer",
        "unhealthy",
    )

    def __init__(self, node_id: NodeId, next_index: Index, tick: int) -> None:
        self.node_id = node_id
        self.match_index: Index = 0
        self.next_index = next_index
        self.state: str = PROBE
        self.inflight = Inflight()
        self.commit_sent: Index = 0
        # True if an AppendEntries must be sent even without entries, as a probe or to deliver the commit index.
        self.append_due = True
        self.probe_tick: int | None = None  # The tick at which the unanswered probe was sent.
        self.is_probe_repeated = False  # True once a probe at next_index went unanswered for a heartbeat interval.
        # The tick of the last answer in this term. A new follower counts as active for one election timeout.
        self.answered_tick = tick
        # The last tick at which match_index advanced or the leader checked for missing acknowledgements.
        self.moved_tick = tick
        self.unhealthy = False  # The follower reported that it should not lead (see HeartbeatResponse).
        self.acked_round = 0
        self.lease_until_ms: Milliseconds = 0
        self.transfer: SnapshotTransfer | None = None
        # The transfer that was paused when the follower stopped answering. It may be resumed.
        self.paused_transfer: SnapshotTransfer | None = None
        # A follower that has installed a snapshot must then catch up to this index. Until it has, the leader does not
        # compact the entries that it lacks. 0 means that the follower is not catching up.
        self.catch_up_index: Index = 0

    def become_probe(self, next_index: Index) -> None:
        """Enter the probe state: search from `next_index` downwards for the last entry that both logs share."""
        assert next_index > self.match_index, "what is known to agree is not probed again (3.5)"
        self.state = PROBE
        self.next_index = next_index
        self.inflight.clear()
        self.transfer = None
        self.probe_tick = None
        self.is_probe_repeated = False
        self.append_due = True
        self.commit_sent = min(self.commit_sent, self.match_index)

    def become_replicate(self) -> None:
        """Start pipelining entries after match_index, up to which the logs agree."""
        self.state = REPLICATE
        self.next_index = self.match_index + 1
        self.inflight.clear()
        self.transfer = self.paused_transfer = None
        self.probe_tick = None

    def become_snapshot(self) -> None:
        """Enter the snapshot state, because the entry that the follower needs next is compacted.

        The transfer begins as soon as the caller provides a snapshot.
        """
        self.state = SNAPSHOT
        self.catch_up_index = 0
        self.inflight.clear()
        self.transfer = None
        self.probe_tick = None

    def acknowledge(self, index: Index) -> bool:
        """Record that the follower has all entries up to `index`. Returns False if that was known already."""
        if index <= self.match_index:
            return False
        self.match_index = index
        if index >= self.catch_up_index:
            self.catch_up_index = 0
        self.next_index = max(self.next_index, index + 1)
        inflight = self.inflight
        # The acknowledgement covers all earlier messages, too.
        while inflight.messages and inflight.messages[0][0] <= index:
            inflight.size_bytes -= inflight.messages.popleft()[1]
        return True

    def is_unknown(self) -> bool:
        """True until this leader has found an index at which the follower's log matches its own."""
        return self.state == PROBE and self.match_index == 0

    def is_stale_rejection(self, previous_index: Index) -> bool:
        """Whether a rejection is outdated, because the leader has since learned more about the follower's log.

        This happens when messages are duplicated or reordered.
        """
        if self.state == REPLICATE:
            return previous_index <= self.match_index
        return self.state == SNAPSHOT or previous_index != self.next_index - 1
