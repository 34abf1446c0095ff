"""Effects (etcd: Ready): what the consensus core asks its owner to do, one object per batch of inputs.

The caller (replica/replica.py) calls `Raft.take_effects()` after a batch of inputs and then, in this order:

1. sends `send_now` (a leader's entries go out while its own disk works: dissertation 10.2.1),
2. hands `hard_state`, `entries` and, if set, `restored` to the journal as one save,
3. once that save is durable, and not before, sends `send_after_save` and calls `Raft.on_saved(save_id)`,
4. applies `committed` and answers `reads`.

Saves become durable in the order of their ids. Steps 1, 2 and 4 do not wait for step 3 of this batch or of earlier
ones: an entry committed by others may be applied before it is durable here (the store's own commit waits for the
journal).
"""

from dataclasses import dataclass, field

from raftkv.common.units import Index, NodeId, Term
from raftkv.server.raft.messages import Entry, HardState, InstallSnapshot, Message, SnapshotMeta


@dataclass(slots=True)
class ReadReady:
    """The reads registered under `context` may be served once the state machine has applied `index` (6.4)."""

    context: int
    index: Index


@dataclass(slots=True)
class SendSnapshotChunk:
    """Asks the caller to send up to `size_max` bytes of `snapshot`, from `offset`, to `target` as InstallSnapshot."""

    target: NodeId
    snapshot: SnapshotMeta
    offset: int
    size_max: int
    # The leader's term when it asked for this chunk. InstallSnapshot must carry this term, even if the member has
    # entered a later term while the chunk was read from disk.
    term: Term = 0


@dataclass(slots=True)
class PeerDigest:
    """A digest (checksum) of the key-value store at log index `index`, as another member reported it.

    `agreed`: the leader says that a quorum has this digest.
    """

    source: NodeId
    index: Index
    digest: int
    agreed: bool


@dataclass(slots=True)
class RoleChange:
    """The new role, term and leader of this member. `leader` is NO_NODE while none is known."""

    role: str  # follower, pre_candidate, candidate, leader, learner
    term: Term
    leader: NodeId
    keeps_leader: bool = False  # True if the leader and the term are unchanged, as when a learner is promoted.


@dataclass(slots=True)
class Effects:
    """The work that results from one batch of inputs. An empty list or None means that there is nothing to do."""

    # The id of this batch's save (its write to the journal), larger than all earlier ids. It is 0 if there is nothing
    # to save and `send_after_save` is empty.
    save_id: int = 0
    send_now: list[Message] = field(default_factory=list)
    restored: SnapshotMeta | None = None  # This snapshot replaced the log. `entries` follow it.
    # The new hard state. It must be durable before anything in `send_after_save` is sent.
    hard_state: HardState | None = None
    # If the log already has the index of entries[0], these entries replace the log from that index on.
    entries: list[Entry] = field(default_factory=list)
    send_after_save: list[Message] = field(default_factory=list)
    # Newly committed entries, in order. Each is delivered exactly once.
    committed: list[Entry] = field(default_factory=list)
    reads: list[ReadReady] = field(default_factory=list)
    reads_failed: list[int] = field(default_factory=list)  # The ids of reads that got no read index.
    role_change: RoleChange | None = None
    need_snapshot: bool = False  # A follower needs compacted entries, so the caller must provide a snapshot.
    snapshot_chunks: list[SendSnapshotChunk] = field(default_factory=list)
    # The caller stores these chunks and then calls `Raft.on_chunk_stored`.
    received_chunks: list[InstallSnapshot] = field(default_factory=list)
    digests: list[PeerDigest] = field(default_factory=list)
