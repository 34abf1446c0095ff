"""The invariants that are checked after every event.

The checks keep their own record of each machine: its log as given to the journal and as on disk, what is committed and
applied, leaders and votes. An event can only break a promise through what it changed, so only that is compared:

- election safety: one leader per term, with the votes of a quorum; one vote per voter and term; no term without a
  candidate (3.2);
- log matching: entries with the same index and term are equal, and so are all entries before them (3.5);
- leader completeness: a new leader's log holds what was committed in earlier terms (3.6.3);
- state machine safety: one entry per applied index, and one digest after it, which a replay of the whole log gives, too
  (3.6.3);
- durability: committed entries are on the disks of a quorum; no member claims what its disk does not hold; a disk
  returns all that was reported durable; no answer is older than what any client knew when it was requested (6.4);
- membership: a member uses the latest configuration in its log, and a leader makes one change at a time (4.1).
"""

from typing import TYPE_CHECKING, NoReturn

from raftkv.common.limits import Limits
from raftkv.common.units import NO_NODE, Index, NodeId, Term
from raftkv.errors import Corruption
from raftkv.server.raft.config import SavedState
from raftkv.server.raft.configurations import decode_configuration
from raftkv.server.raft.messages import (
    ENTRY_CONFIGURATION,
    AppendEntriesResponse,
    Configuration,
    Entry,
    Message,
    RequestVote,
    RequestVoteResponse,
    SnapshotMeta,
)
from raftkv.server.raft.quorum import has_quorum
from raftkv.server.raft.state import State
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.server.wal.recovery import Recovered
from raftkv.server.wal.vote import Vote

if TYPE_CHECKING:
    from .journal import Save
    from .ledger import Ledger
    from .machine import Machine
    from .process import Process


class Violation(AssertionError):
    """A promise was broken."""


class LogCopy:
    """A log, as far as the checks need one: the terms of its entries."""

    __slots__ = ("start", "start_term", "terms")

    def __init__(self) -> None:
        self.start: Index = 0
        self.start_term: Term = 0
        self.terms: list[Term] = []

    @property
    def last(self) -> Index:
        return self.start + len(self.terms)

    def term_of(self, index: Index) -> Term | None:
        """None when it is not here (any more)."""
        position = index - self.start - 1
        if 0 <= position < len(self.terms):
            return self.terms[position]
        return self.start_term if index == self.start else None

    def covers(self, index: Index, term: Term) -> bool:
        """Whether the entry is here; what was compacted is covered by the state machine."""
        return index <= self.start or self.term_of(index) == term

    def replace(self, entries: "list[Entry] | tuple[Entry, ...]") -> None:
        position = entries[0].index - self.start - 1
        assert 0 <= position <= len(self.terms), f"entry {entries[0].index} leaves a gap behind {self.last}"
        self.terms[position:] = [entry.term for entry in entries]

    def restart(self, index: Index, term: Term) -> None:
        self.start, self.start_term, self.terms = index, term, []

    def compact(self, index: Index) -> None:
        if self.start < index <= self.last:
            self.start_term = self.terms[index - self.start - 1]
            del self.terms[: index - self.start]
            self.start = index


class ObservedMember:
    """One machine's."""

    __slots__ = (
        "commit",
        "configuration",
        "configurations",
        "durable",
        "durable_term",
        "durable_vote",
        "is_leader",
        "lost",
        "met_damage",
        "name",
        "node_id",
        "pending",
        "pending_votes",
        "saved_term",
        "term",
        "waits_for_others",
        "written",
    )

    def __init__(self, node_id: NodeId) -> None:
        self.node_id = node_id
        self.name = f"n{node_id}"
        self.written = LogCopy()  # as handed to the journal
        self.durable = LogCopy()
        self.durable_term: Term = 0
        self.durable_vote: NodeId = NO_NODE
        self.saved_term: Term = 0  # the last that it has saved; a mark alone does not count
        self.pending: list[Save] = []  # handed to the journal and not durable
        self.pending_votes: set[tuple[Term, NodeId]] = set()  # terms and votes that were pending at an earlier end
        self.configurations: list[tuple[Index, Configuration]] = []
        self.configuration: Configuration | None = None  # seen last
        self.lost: list[LogCopy] = []  # what it held before each damage of its log
        self.met_damage = self.waits_for_others = False  # at its last start
        self.term: Term = 0
        self.is_leader = False
        self.commit: Index = 0


class Checks:
    """The promises of a whole world."""

    def __init__(self, initial: Configuration, limits: Limits) -> None:
        self._initial = initial
        self._limits = limits
        self._observed: dict[NodeId, ObservedMember] = {}
        self._entries: dict[tuple[Index, Term], tuple[bytes, int, Term]] = {}  # data, kind, term before it
        self._leaders: dict[Term, NodeId] = {}
        self._candidates: set[Term] = set()  # terms with a candidate
        self._votes: dict[Term, dict[NodeId, NodeId]] = {}
        self.committed: list[Term] = [0]  # by index
        self._committed_in: list[tuple[Term, Index]] = [(-1, 0)]  # in which term, up to which index
        self._committed_configurations: list[tuple[Index, Configuration]] = [(0, initial)]
        self._applied: list[tuple[Term, int]] = [(0, 0)]  # by index: term, digest
        self.acknowledged_index: Index = 0
        self.rotten: set[NodeId] = set()

    def observed(self, node_id: NodeId) -> ObservedMember:
        return self._observed.setdefault(node_id, ObservedMember(node_id))

    def violate(self, what: str) -> NoReturn:
        raise Violation(what)

    # The journal and the disk.

    def on_save(self, observed: ObservedMember, save: "Save", state: State) -> None:
        """A member hands a save to its journal."""
        observed.pending.append(save)
        log = observed.written
        latest = observed.configurations[-1][1]
        if save.snapshot is not None:
            self._check_snapshot(observed, save.snapshot)
            log.restart(save.snapshot.index, save.snapshot.term)
            observed.configurations = [(save.snapshot.index, save.snapshot.configuration)]
        if save.entries:
            self._write(observed, log, list(save.entries), state)
        if observed.configurations[-1][1] is not latest:
            observed.configuration = None  # to be looked at again

    def _write(self, observed: ObservedMember, log: LogCopy, entries: list[Entry], state: State | None = None) -> None:
        first = entries[0].index
        if first <= observed.commit:
            self.violate(f"{observed.name} replaces the committed entry {first}")
        while observed.configurations and observed.configurations[-1][0] >= first:
            observed.configurations.pop()
        term_before = log.term_of(first - 1)
        known = self._entries
        for entry in entries:
            assert term_before is not None, "a log has no gaps"
            seen = known.get((entry.index, entry.term))
            if seen is None:
                known[entry.index, entry.term] = (entry.data, entry.kind, term_before)
            elif seen != (entry.data, entry.kind, term_before):
                self.violate(f"{observed.name} has another entry {entry.index} of term {entry.term} (log matching)")
            term_before = entry.term
            if entry.kind == ENTRY_CONFIGURATION:
                is_own = state is not None and state.is_leader and entry.term == state.term
                if is_own and observed.configurations[-1][0] > state.commit_index:
                    self.violate(f"{observed.name} changes the configuration again before the last is committed (4.1)")
                observed.configurations.append((entry.index, decode_configuration(entry.data)))
        log.replace(entries)

    def on_durable(self, observed: ObservedMember, saved: "list[Save]") -> None:
        """A sync returned: these saves are on the disk."""
        for save in saved:
            if observed.pending.pop(0) is not save:
                self.violate(f"{observed.name} makes saves durable out of order")
            if save.snapshot is not None:
                observed.durable.restart(save.snapshot.index, save.snapshot.term)
            if save.hard_state is not None:
                observed.durable_term, observed.durable_vote = save.hard_state.term, save.hard_state.vote
            if save.entries:
                observed.durable.replace(list(save.entries))
            observed.saved_term = observed.durable_term

    def on_compacted(self, observed: ObservedMember, index: Index) -> None:
        """The log on the disk begins after `index` now."""
        observed.durable.compact(index)
        observed.written.compact(index)
        while len(observed.configurations) > 1 and observed.configurations[1][0] <= index:
            del observed.configurations[0]

    def on_commit_begun(self, observed: ObservedMember, applied_index: Index) -> None:
        """The store commits up to here: the log must have it, or a restart would not know it."""
        if observed.durable.last < applied_index:
            self.violate(
                f"{observed.name} commits its store at {applied_index}, its log ends at {observed.durable.last}"
            )

    def on_start(self, observed: ObservedMember, recovered: Recovered, saved: SavedState, store: Store) -> None:
        """A member comes back: with all that its disk had reported, and perhaps with what it had not."""
        observed.met_damage = recovered.damage is not None
        # With the mark of an earlier start, it may have met damage that took nothing more.
        lost_entries = observed.met_damage and recovered.lacks_before > observed.saved_term
        if lost_entries:
            self._on_damaged(observed, recovered)
        elif not self._survived(observed, recovered):
            last = recovered.log_start_index + len(recovered.entries)
            self.violate(
                f"{observed.name} comes back with {recovered.hard_state} and a log "
                f"{recovered.log_start_index + 1}..{last}: its disk had reported term {observed.durable_term}, "
                f"vote {observed.durable_vote}, entries to {observed.durable.last}"
            )
        observed.pending_votes |= {
            (save.hard_state.term, save.hard_state.vote) for save in observed.pending if save.hard_state
        }
        observed.pending.clear()
        # A save that was not reported can have reached the disk. Then the member had already heard of the others.
        has_begun_to_save = any(term >= recovered.lacks_before for term, _ in observed.pending_votes)
        observed.waits_for_others = lost_entries and not has_begun_to_save
        observed.durable_term, observed.durable_vote = recovered.hard_state.term, recovered.hard_state.vote
        for log in (observed.durable, observed.written):
            log.restart(saved.log_start_index, saved.log_start_term)
        observed.configurations = [(saved.log_start_index, saved.configuration)]
        observed.commit = 0
        if saved.entries:
            self._write(observed, observed.written, saved.entries)
            observed.durable.replace(saved.entries)
        self._check_digest(observed, store.applied_index, store.digest)
        observed.term, observed.is_leader, observed.configuration = 0, False, None

    def _on_damaged(self, observed: ObservedMember, recovered: Recovered) -> None:
        """It has less than it had reported, knows that, and begins in a term without a candidate."""
        if observed.node_id not in self.rotten:
            self.violate(f"{observed.name} cuts a log that was not damaged")
        lost = LogCopy()
        lost.start, lost.start_term, lost.terms = (
            observed.durable.start,
            observed.durable.start_term,
            observed.durable.terms[:],
        )
        observed.lost.append(lost)
        self._candidates.add(recovered.hard_state.term)

    def _survived(self, observed: ObservedMember, recovered: Recovered) -> bool:
        """The reported state, plus the first few saves that were under way, is what has to be found.

        Term and vote may be those of a later one of these, because their copy is written first (wal/vote.py).
        """
        log = LogCopy()
        log.start, log.start_term = observed.durable.start, observed.durable.start_term
        log.terms = list(observed.durable.terms)
        hard = (observed.durable_term, observed.durable_vote)
        found = (recovered.hard_state.term, recovered.hard_state.vote)
        has_log = self._is_same(log, recovered)
        is_later = Vote(*found).is_newer_than(Vote(*hard))
        if has_log and (hard == found or (is_later and found in observed.pending_votes)):
            return True
        for save in observed.pending:
            if save.snapshot is not None:
                log.restart(save.snapshot.index, save.snapshot.term)
            if save.hard_state is not None:
                hard = (save.hard_state.term, save.hard_state.vote)
            if save.entries:
                log.replace(list(save.entries))
            has_log = has_log or self._is_same(log, recovered)
            if has_log and hard == found:
                return True
        return False

    @staticmethod
    def _is_same(log: LogCopy, recovered: Recovered) -> bool:
        last = recovered.log_start_index + len(recovered.entries)
        return last == log.last and all(log.covers(entry.index, entry.term) for entry in recovered.entries)

    def expect_corruption(self, machine: "Machine", error: Corruption) -> None:
        """A start found damage: only where damage was done."""
        if machine.node_id not in self.rotten:
            self.violate(f"{machine.name} finds damage that was not injected: {error.message}")

    def allow_rot(self, node_id: NodeId) -> None:
        self.rotten.add(node_id)

    # Messages.

    def on_sent(self, message: Message) -> None:
        """No member claims what its disk does not hold."""
        kind = type(message)
        if kind is AppendEntriesResponse:
            self._check_acknowledgement(message)
        elif kind is RequestVoteResponse:
            self._check_vote(message)
        elif kind is RequestVote:
            self._check_candidacy(message)

    def _check_acknowledgement(self, message: AppendEntriesResponse) -> None:
        observed = self._observed[message.source]
        if message.term != observed.term:
            # it was made durable, and replaced by a later leader, in one save: as good as an answer that was long on
            # its way
            return
        if not message.rejected and message.match_index > observed.durable.last:
            self.violate(f"{observed.name} acknowledges {message.match_index}, its disk holds {observed.durable.last}")
        if message.term > observed.durable_term:
            self.violate(f"{observed.name} answers in term {message.term}, its disk knows {observed.durable_term}")

    def _check_vote(self, message: RequestVoteResponse) -> None:
        if message.pre_vote or not message.granted:
            return
        observed = self._observed[message.source]
        if not self._is_durable_vote(observed, message.term, message.target):
            self.violate(f"{observed.name} votes for n{message.target} in term {message.term} before that is durable")
        self._count_vote(observed, message.term, message.target)

    def _check_candidacy(self, message: RequestVote) -> None:
        if message.pre_vote:
            return
        observed = self._observed[message.source]
        if not self._is_durable_vote(observed, message.term, message.source):
            self.violate(f"{observed.name} runs in term {message.term} before its own vote is durable")
        self._count_vote(observed, message.term, message.source)

    @staticmethod
    def _is_durable_vote(observed: ObservedMember, term: Term, candidate: NodeId) -> bool:
        """A sync may make this vote and a later term durable together; then this one was durable at its time."""
        return observed.durable_term > term or (observed.durable_term, observed.durable_vote) == (term, candidate)

    def _count_vote(self, observed: ObservedMember, term: Term, candidate: NodeId) -> None:
        vote = self._votes.setdefault(term, {}).setdefault(observed.node_id, candidate)
        if vote != candidate:
            self.violate(f"{observed.name} votes for n{vote} and for n{candidate} in term {term} (3.4)")

    # After every event.

    def after_event(self, process: "Process") -> None:
        """Check the member that the event was for; no other has changed."""
        state = process.state
        observed = process.machine.observed
        if state.term != observed.term:
            self._on_term(process, observed)
        if state.configuration is not observed.configuration:
            self._on_configuration(process, observed)
        if state.commit_index != observed.commit:
            self._on_commit(process, observed)
        if state.is_leader != observed.is_leader:
            observed.is_leader = state.is_leader
            if state.is_leader:
                self._on_leader(process, observed)

    def _on_term(self, process: "Process", observed: ObservedMember) -> None:
        state = process.state
        if state.term < observed.term:
            self.violate(f"{observed.name} goes back from term {observed.term} to {state.term}")
        observed.term = state.term
        if state.vote == observed.node_id:
            self._candidates.add(state.term)
        elif state.term not in self._candidates:
            self.violate(f"{observed.name} is in term {state.term}, which has no candidate (9.6)")

    def _on_leader(self, process: "Process", observed: ObservedMember) -> None:
        term = process.state.term
        leader = self._leaders.setdefault(term, observed.node_id)
        if leader != observed.node_id:
            self.violate(f"n{leader} and {observed.name} lead in term {term} (election safety)")
        voters = [voter for voter, candidate in self._votes.get(term, {}).items() if candidate == observed.node_id]
        if not has_quorum(process.state.configuration, {observed.node_id, *voters}):
            self.violate(f"{observed.name} leads in term {term} with the votes of {sorted(voters)} (3.4)")
        # It may become leader late, when a later term has a leader: what that one has committed does not count here.
        newest = next(index for committed_in, index in reversed(self._committed_in) if committed_in < term)
        if not observed.written.covers(newest, self.committed[newest]):
            self.violate(
                f"{observed.name} leads in term {term} without the committed entry {newest} (leader completeness)"
            )

    def _on_commit(self, process: "Process", observed: ObservedMember) -> None:
        commit = process.state.commit_index
        if commit < observed.commit:
            self.violate(f"{observed.name} takes back its commit index from {observed.commit} to {commit}")
        log, committed = observed.written, self.committed
        first_new = len(committed)
        for index in range(max(observed.commit, log.start) + 1, min(commit, first_new - 1) + 1):
            if log.term_of(index) != committed[index]:
                self.violate(f"{observed.name} commits another entry {index} than others (state machine safety)")
        observed.commit = commit
        for index in range(first_new, commit + 1):
            term = log.term_of(index)
            if term is None:
                self.violate(f"{observed.name} commits {index}, its log is {log.start + 1}..{log.last}")
            committed.append(term)
        if commit >= first_new:
            self._committed_in.append((process.state.term, commit))
            self._note_configurations(observed, first_new, commit)
            self._check_quorum(process, observed, commit)

    def _note_configurations(self, observed: ObservedMember, first: Index, last: Index) -> None:
        for index, configuration in observed.configurations:
            if first <= index <= last:
                self._committed_configurations.append((index, configuration))

    def _check_quorum(self, process: "Process", observed: ObservedMember, index: Index) -> None:
        term = self.committed[index]
        # An acknowledgement counts also if its sender has lost the entry since: it does not vote until it has it again.
        holders = {
            other.node_id
            for other in self._observed.values()
            if other.durable.covers(index, term) or any(lost.covers(index, term) for lost in other.lost)
        }
        before = self.configuration_at(index - 1)
        if not (has_quorum(process.state.configuration, holders) or has_quorum(before, holders)):
            self.violate(f"{observed.name} commits {index}, which only {sorted(holders)} hold durably (3.6)")
        for other in self._observed.values():
            if other.is_leader and other.term > observed.term and not other.written.covers(index, term):
                self.violate(f"{observed.name} commits {index}, which {other.name}, leader since, lacks (3.6.3)")

    def latest_configuration(self) -> Configuration:
        """The last one that is committed."""
        return self._committed_configurations[-1][1]

    def possible_configurations(self) -> set[Configuration]:
        """The committed one, and all that may still follow it: those at the ends of all logs."""
        return {self.latest_configuration()} | {
            observed.configurations[-1][1] for observed in self._observed.values() if observed.configurations
        }

    def configuration_at(self, index: Index) -> Configuration:
        """The committed configuration as of an index."""
        return next(c for i, c in reversed(self._committed_configurations) if i <= index)

    def _on_configuration(self, process: "Process", observed: ObservedMember) -> None:
        observed.configuration = process.state.configuration
        expected = observed.configurations[-1][1]
        if observed.configuration != expected:
            self.violate(f"{observed.name} acts by {observed.configuration}, the latest in its log is {expected} (4.1)")

    # The state machine.

    def on_applied(self, observed: ObservedMember, entry: Entry, digest: int) -> None:
        """An entry took effect somewhere."""
        applied = self._applied
        if entry.index == len(applied):
            applied.append((entry.term, digest))
        elif entry.index > len(applied):
            self.violate(f"{observed.name} applies {entry.index}, no member applied {len(applied)}")
        elif applied[entry.index] != (entry.term, digest):
            self.violate(
                f"{observed.name} applies {entry.index} of term {entry.term} with digest {digest:08x}, others have"
                f" {applied[entry.index][0]} and {applied[entry.index][1]:08x} (state machine safety)"
            )
        seen = self._entries.get((entry.index, entry.term))
        if seen is None or seen[:2] != (entry.data, entry.kind):
            self.violate(f"{observed.name} applies an entry {entry.index} of term {entry.term} that is in no log")

    def on_installed(self, observed: ObservedMember, meta: SnapshotMeta, digest: int) -> None:
        """A received snapshot is in the store's place."""
        self._check_snapshot(observed, meta)
        self._check_digest(observed, meta.index, digest)
        if not observed.configurations[0][1].voters:  # the member did not know the one before its log
            observed.configurations[0] = (observed.configurations[0][0], meta.configuration)

    def _check_snapshot(self, observed: ObservedMember, meta: SnapshotMeta) -> None:
        if meta.index >= len(self.committed) or self.committed[meta.index] != meta.term:
            self.violate(
                f"{observed.name} takes a snapshot of {meta.index} in term {meta.term}, which is not committed"
            )
        if meta.configuration != self.configuration_at(meta.index):
            self.violate(f"{observed.name} takes a snapshot with configuration {meta.configuration} (5.1)")

    def _check_digest(self, observed: ObservedMember, index: Index, digest: int) -> None:
        if index >= len(self._applied) or self._applied[index][1] != digest:
            self.violate(f"{observed.name} has digest {digest:08x} at index {index}, others have another (5.1)")

    def on_answered(self, process: "Process", floor: Index) -> None:
        """A member answers a request that was made when `floor` was known."""
        applied_index = process.storage.store.applied_index
        if applied_index < floor:
            self.violate(
                f"{process.machine.name} answers from index {applied_index}, "
                f"but {floor} was acknowledged before it was asked (6.4)"
            )
        if applied_index > self.acknowledged_index:
            self.acknowledged_index = applied_index

    def replay(self, ledger: "Ledger | None" = None) -> tuple[Store, Index]:
        """A fresh store that has applied the whole committed log, with the digest that all members should have; it also
        fills the ledger.
        """
        store = Store.open(MemoryKeyspace(), self._limits)
        for index in range(1, len(self._applied)):
            term, digest = self._applied[index]
            data, kind, _ = self._entries[index, term]
            store.apply(Entry(index, term, kind, data))
            if store.digest != digest:
                self.violate(
                    f"a replay of the log has digest {store.digest:08x} at {index}, the members had {digest:08x}"
                )
        if ledger is not None:
            ledger.feed(store._mvcc.active.log)  # nothing was committed
            ledger.compact_revision = store.compact_revision
        return store, len(self._applied) - 1
