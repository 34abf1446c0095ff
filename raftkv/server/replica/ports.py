"""What a replica needs from its owner, as Protocols: a journal, a network, a state machine.

The daemon provides the WAL thread, the peer connections and the LMDB store (server/member/loop.py); the simulator
provides its own. No call blocks: slow work is reported later through a method of Replica.
"""

from typing import Callable, Protocol, Sequence

from raftkv.common.units import Index, Term
from raftkv.errors import RaftKVError
from raftkv.server.raft.messages import Configuration, Entry, HardState, Message, SnapshotMeta
from raftkv.server.store.store import Store
from raftkv.server.store.watch.delivery import WatchHub


class Journal(Protocol):
    """The durable log. Saves become durable in the order given; `Replica.on_journal_saved(ticket)` reports it."""

    def save(self, hard_state: HardState | None, entries: Sequence[Entry], snapshot: SnapshotMeta | None) -> int:
        """Queue one write to the journal and return its ticket, a number that grows with each call.

        If `snapshot` is given, it replaces the whole log.
        """
        ...

    def sync(self) -> None:
        """Make the queued saves durable now. If the disk is slow, they may instead finish later in the background.

        This call may invoke `Replica.on_journal_saved` before it returns.
        """
        ...

    def compact(self, index: Index, term: Term) -> None:
        """Delete entries up to `index`, after the queued saves."""
        ...


class Network(Protocol):
    """Sends messages, which may be lost, delayed, duplicated or reordered.

    Each call is a complete batch and is sent at once.
    """

    def send(self, messages: Sequence[Message]) -> None: ...


class SnapshotReader(Protocol):
    """A finished snapshot of this member, held open while it is being sent."""

    meta: SnapshotMeta

    def fetch(self, offset: int, size_max: int, deliver: Callable[[bytes], None]) -> None:
        """Read up to `size_max` bytes and pass them to `deliver`, now or later, in the order of the calls."""
        ...

    def close(self) -> None: ...


class StateMachine(Protocol):
    """The store, and the operations on it that the daemon or simulator provides: commit, snapshot and replace."""

    store: Store
    """Callers must not keep a reference to the store, because installing a snapshot replaces the object."""

    refusal: RaftKVError | None
    """The error with which reads are refused while the store is being replaced or may be wrong. Otherwise None."""

    @property
    def durable_applied_index(self) -> Index:
        """The last applied index that is durable in the store. The log is never compacted beyond it."""
        ...

    watches: WatchHub
    """The watches, which remain when a snapshot replaces the store."""

    # Snapshots. Every call returns at once; the result is reported through Replica.

    def begin_snapshot(self, configuration: Configuration) -> None:
        """Make a snapshot of the durable state. `Replica.on_snapshot_made` then gets a reader, or None on failure."""
        ...

    def receive_chunk(self, meta: SnapshotMeta, offset: int, data: bytes) -> int:
        """Store a chunk of an incoming snapshot and return the next offset wanted.

        Chunks at other offsets are ignored.
        """
        ...

    def begin_install(self, meta: SnapshotMeta) -> None:
        """Verify the fully received snapshot and replace the store. `Replica.on_snapshot_installed` gets the result."""
        ...
