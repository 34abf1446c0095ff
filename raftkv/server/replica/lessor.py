"""Leases on the leader: their deadlines, their expiry, and the answers to KEEP_ALIVE and LEASE_TTL.

For each lease, the store (store/leases/leases.py) replicates the TTL and the remaining time that a new leader grants.
The deadline itself is only in the leader's memory, on its monotonic clock. So keep-alives write nothing to the log, and
no lease expires without a leader. Two rules keep leases correct when the leader changes:

- A lease is checkpointed if it was not renewed for half of its remaining time, or for CHECKPOINT_INTERVAL_MS. The log
  then records the time left. So an unrenewed lease expires even if leaders change often, and a lease of hours is late
  only by minutes. Clients renew at a third of the TTL, so the usual short leases cause no checkpoints.
- If a lease has a checkpoint, or one is proposed, a keep-alive is answered only after the log restores the full TTL.

Answers and expiries wait for a ReadIndex round (reads.py), so a deposed leader causes neither (etcd#15247).
"""

from itertools import islice
from typing import Callable, Final, Iterable, Sequence

from raftkv.common.units import Milliseconds, Term
from raftkv.errors import DeadlineExceeded, RaftKVError
from raftkv.server.replica.groups import NEVER_MS, SINK_READY, Group
from raftkv.server.replica.lease_queues import DueLeases, TimingWheel
from raftkv.server.replica.ports import StateMachine
from raftkv.server.replica.reads import PendingReads
from raftkv.server.replica.replica import LEASES, READ_ROUNDS, RunQueue
from raftkv.server.store.answer_size import answer_bytes_max, read_too_large
from raftkv.wire import builders
from raftkv.wire.commands import (
    FAILED,
    LEASE_TTL,
    OK,
    WITH_KEYS,
    Answer,
    Command,
    error_of,
    failure,
)
from raftkv.wire.key_leases import has_key_lease_tag
from raftkv.wire.layouts import KeepAliveCommand
from raftkv.wire.protocol import KEEP_ALIVE

# A lease gets no checkpoint (a log record of its remaining time) if less than this would remain by then.
CHECKPOINT_REMAINING_MS_MIN: Final = 1_000
CHECKPOINT_INTERVAL_MS = 300_000  # An unrenewed lease's remaining time is logged at least this often, as in etcd.
LEASES_PER_STEP_MAX = 2_000  # The most leases in one log entry, and the most of each kind that one tick checks.
RETRY_MS: Final = 200  # The pause after a refused proposal, for example on a full disk.
ROW_BYTES: Final = 24
# A pause of this member is short for a lease if this many fit into its TTL, and it is below the next limit.
SHORT_PAUSES_PER_TTL: Final = 8
LONG_PAUSE_MS: Final = 2_000
PAUSES_MAX: Final = 10_000  # This many recorded pauses are applied to all leases at once, and then forgotten.

EXPIRE, CHECKPOINT, RESET = "expire", "checkpoint", "reset"


class Lessor:
    """The deadlines of all leases during one term as leader.

    The lessor proposes one command at a time and receives its answer. Leases are kept in a timing wheel, each in the
    slot of its next check. A keep-alive only updates the deadline. The next check then moves the lease to a later slot.
    """

    def __init__(
        self, state_machine: StateMachine, propose: Callable[[Group], None], rounds: PendingReads, run_queue: RunQueue
    ) -> None:
        self._state_machine = state_machine
        self._propose = propose
        self._rounds = rounds
        self._run_queue = run_queue
        self.sink_state = SINK_READY
        self.is_leading = False
        # True while the lessor waits for a ReadIndex round that it has triggered with an empty keep-alive (see `step`).
        self._awaits_round = False
        self._waiting: list[Group] = []  # Requests that passed the ReadIndex round but cannot be answered yet.
        self.pending_commands = 0  # The number of commands in `_waiting`.
        self.renewed = 0  # The number of lease renewals since the process started.
        self._reset_state(0, 0)

    def _reset_state(self, term: Term, now_ms: Milliseconds) -> None:
        self._term = term
        self._leader_since_ms = now_ms
        # The deadlines of the leases that were granted, renewed or checkpointed in this term.
        self._deadlines: dict[int, Milliseconds] = {}
        self._prolonged: set[int] = set()  # Leases extended after this process stalled, and not renewed since.
        self._pauses: list[tuple[Milliseconds, Milliseconds]] = []  # The length and the end of each pause.
        self._pauses_applied: dict[int, int] = {}  # How many of them a lease's deadline accounts for; by default none.
        self._wheels = [TimingWheel(now_ms), TimingWheel(now_ms)]  # The second one has the key leases.
        self._unscheduled: list[int] = []
        self._expired = DueLeases()
        self._to_checkpoint = DueLeases()
        self._to_reset = DueLeases()
        self._proposal_kind = ""
        self._last_kind = ""
        self._proposed_ids: frozenset[int] = frozenset()
        self._now_ms = now_ms
        self._retry_at_ms: Milliseconds = 0

    # Events: leadership changes, leases are granted or removed, or the process was paused.

    def become_leader(self, term: Term, now_ms: Milliseconds) -> None:
        """Take over all leases in the store. Each expires after its replicated remaining time, counted from `now_ms`.

        Call this once all entries of earlier terms are applied.
        """
        self._reset_state(term, now_ms)
        self.is_leading = True
        self._unscheduled = list(self._state_machine.store.leases)
        self._run_queue.schedule(LEASES)

    def step_down(self, error: RaftKVError) -> None:
        """Forget all deadlines, and refuse all requests. The answer to a pending proposal is ignored."""
        if self.is_leading:
            self._reset_state(0, 0)
            self.is_leading = False
        self._rounds.refuse_lease_requests(error)
        for group in self._take_waiting():
            group.refuse(error)

    def on_leases_changed(self, granted_or_ended: Iterable[tuple[int, bool]], now_ms: Milliseconds) -> None:
        """Update the deadlines for changed leases. Each pair is a lease id and True if granted or False if removed."""
        if not self.is_leading:
            return
        for lease_id, granted in granted_or_ended:
            self._forget(lease_id)
            lease = self._state_machine.store.leases.get(lease_id) if granted else None
            if lease is not None and lease.has_lost_key:
                self._expired.add(lease_id)
                self._run_queue.schedule(LEASES)
            elif lease is not None:
                self._set_deadline(lease_id, now_ms + lease.ttl_ms)
                self._schedule_check(lease_id)

    def expire_if_unused(self, lease_id: int) -> None:
        """Expire a key lease if it has no key. Call it once the write for which it was granted is answered."""
        lease = self._state_machine.store.leases.get(lease_id)
        if lease is not None and not lease.keys and not lease.has_lost_key:
            lease.has_lost_key = True
            self.on_leases_changed([(lease_id, True)], self._now_ms)

    def on_pause(self, pause_ms: Milliseconds, now_ms: Milliseconds) -> None:
        """This member did not run for the last `pause_ms`, so it could not renew any lease.

        Clients may need a while to reconnect. So, as after an election, each lease restarts with the remaining time
        recorded in the log. For a regularly renewed lease, that is the full TTL. A lease gets this extension only once
        between renewals, or it would never expire on a machine that stalls repeatedly. A further pause only moves its
        deadline by `pause_ms`, and not even that if it is so short that a holder renews in time despite it.
        """
        self._now_ms = now_ms
        if not self.is_leading:
            return
        # `_deadline_ms` applies the pause to each lease later. With a million leases, a loop over all would take long
        # enough to count as the next pause.
        self._pauses.append((pause_ms, now_ms))
        if len(self._pauses) >= PAUSES_MAX:
            for lease_id in self._state_machine.store.leases:
                self._deadline_ms(lease_id)
            self._pauses, self._pauses_applied = [], {}

    # Answering KEEP_ALIVE and LEASE_TTL requests.

    def serve(self, groups: Sequence[Group], now_ms: Milliseconds) -> None:
        """Answer lease requests and propose due expiries, now that a ReadIndex round has confirmed leadership."""
        self._now_ms = now_ms
        for group in groups:
            self._answer(group)
        if self.due == EXPIRE:
            self._propose_expiry()
        self._run_queue.schedule(LEASES)

    def expire(self, now_ms: Milliseconds) -> None:
        """Refuse the waiting requests whose deadline has passed."""
        for group in self._take_waiting():
            if group.deadline_ms > now_ms:
                self._wait(group)
            else:
                group.refuse(DeadlineExceeded("the lease could not be renewed in time", may_have_happened=False))

    def _answer(self, group: Group) -> None:
        """Answer a group of lease requests whose ReadIndex round has succeeded, or let the group wait.

        The group may have to wait until the first entry of this term is applied, until a large entry is completely
        applied, or until a proposal about one of its leases has finished. `step` then tries again.
        """
        store = self._state_machine.store
        answers: list[Answer] = []
        for command in group.commands:
            refusal = self._refusal(group, command)
            if refusal is not None:
                answers.append(failure(refusal))
            elif not self.is_leading or (command[0] == LEASE_TTL and store.is_applying):
                self._wait(group)
                return
            elif command[0] == LEASE_TTL:
                answers.append(self._time_to_live(command))
            else:
                ttls = [self.renew(lease_id, self._now_ms) for lease_id in KeepAliveCommand(*command).leases]
                if None in ttls:
                    self._wait(group)
                    return
                self.renewed += sum(map(bool, ttls))
                answers.append([OK, store.revision, ttls])
        group.sink.on_answers(group, answers)

    def _wait(self, group: Group) -> None:
        self._waiting.append(group)
        self.pending_commands += len(group.commands)

    def _take_waiting(self) -> list[Group]:
        waiting, self._waiting, self.pending_commands = self._waiting, [], 0
        return waiting

    def _refusal(self, group: Group, command: Command) -> RaftKVError | None:
        access = self._state_machine.store.access
        if access.is_on and group.sink is not self:
            try:
                access.check(command, *group.caller)
            except RaftKVError as error:
                return error
        return None

    def _time_to_live(self, command: Command) -> Answer:
        _, flags, lease_id = command  # LeaseTtlCommand
        revision = self._state_machine.store.revision
        lease = self._state_machine.store.leases.get(lease_id)
        if lease is None:
            return [OK, revision, -1, 0, []]  # LeaseTtlAnswer
        keys = list(lease.keys) if flags & WITH_KEYS else []
        bytes_max = answer_bytes_max(self._state_machine.store.cluster.settings)
        if sum(map(len, keys)) > bytes_max:
            return failure(read_too_large(bytes_max, "ask for the time to live without the keys"))
        return [OK, revision, self.remaining_ms(lease_id, self._now_ms), lease.ttl_ms, keys]  # LeaseTtlAnswer

    def remaining_ms(self, lease_id: int, now_ms: Milliseconds) -> Milliseconds:
        """The remaining time of an existing lease; 0 if it has expired and is not deleted yet."""
        return max(0, self._deadline_ms(lease_id) - now_ms)

    def renew(self, lease_id: int, now_ms: Milliseconds) -> Milliseconds | None:
        """Renew a lease for its full TTL and return the TTL, or 0 if it does not exist or `has_lost_key`.

        Call this only after leadership was confirmed. Returns None if a proposal about this lease has to finish first,
        either to restore the full TTL in the log or to expire the lease. Call again after that proposal.
        """
        assert self.is_leading, "only a leader renews"
        lease = self._state_machine.store.leases.get(lease_id)
        if lease is None or lease.has_lost_key:
            return 0
        if lease_id in self._proposed_ids and self._proposal_kind != RESET:
            return None
        self._set_deadline(lease_id, now_ms + lease.ttl_ms)
        self._prolonged.discard(lease_id)
        if lease_id in self._expired or lease_id in self._to_checkpoint:
            self._expired.discard(lease_id)
            self._to_checkpoint.discard(lease_id)
            self._schedule_check(lease_id)
        if lease.remaining_ms < lease.ttl_ms:
            if lease_id not in self._proposed_ids:
                self._to_reset.add(lease_id)
            return None
        return lease.ttl_ms

    # Expiry and checkpoints.

    @property
    def can_propose(self) -> bool:
        """Whether a proposal may be made: none is pending, and none was just refused, for example on a full disk."""
        return self.is_leading and not self._proposal_kind and self._now_ms >= self._retry_at_ms

    @property
    def due(self) -> str:
        """What to propose next: RESET, EXPIRE, CHECKPOINT, or "" for nothing. No other code makes this choice."""
        if not (self._to_reset or self._expired or self._to_checkpoint) or not self.can_propose:
            return ""
        if self._to_reset:
            # A reset restores a lease's full TTL in the log. It has priority, because keep-alives wait for it.
            return RESET
        # A checkpoint is less urgent than an expiry. But the two alternate, so that constant expiries cannot starve
        # checkpoints.
        if self._expired and not (self._to_checkpoint and self._last_kind == EXPIRE):
            return EXPIRE
        # Behind a large entry, a checkpoint would hold up the keep-alives of its leases until that entry is applied.
        return CHECKPOINT if self._to_checkpoint and not self._state_machine.store.is_applying else ""

    def tick(self, now_ms: Milliseconds) -> None:
        """Find the leases that are now due for expiry or for a checkpoint of their remaining time."""
        self._now_ms = now_ms
        if not self.is_leading:
            return
        for _ in range(min(LEASES_PER_STEP_MAX, len(self._unscheduled))):
            self._schedule_check(self._unscheduled.pop())
        for wheel in self._wheels:
            wheel.advance(now_ms, self._check_lease, LEASES_PER_STEP_MAX)

    def step(self, now_ms: Milliseconds) -> None:
        """Answer the requests that have waited, and propose what is due."""
        self._now_ms = now_ms
        # A keep-alive may wait for a proposal about its lease, and `on_answers` then retries it. But if the lease is
        # revoked first, that proposal is never made. So waiting requests are retried here too, except while a proposal
        # is pending: they would only have to wait again.
        if self._waiting and self.can_propose:
            for group in self._take_waiting():
                self._answer(group)
        due, leases = self.due, self._state_machine.store.leases
        if due == RESET:
            rows = [
                [lease_id, lease.ttl_ms]
                for lease_id in self._to_reset.take(LEASES_PER_STEP_MAX)
                if (lease := leases.get(lease_id))
            ]
            self._propose_command(RESET, builders.checkpoint_leases(self._term, rows), [row[0] for row in rows])
        elif due == CHECKPOINT:
            rows = [
                [lease_id, self.remaining_ms(lease_id, now_ms)]
                for lease_id in self._to_checkpoint.take(LEASES_PER_STEP_MAX)
            ]
            for lease_id, remaining_ms in rows:
                self._set_deadline(lease_id, now_ms + remaining_ms)
            self._propose_command(CHECKPOINT, builders.checkpoint_leases(self._term, rows), [row[0] for row in rows])
        elif due == EXPIRE and not self._awaits_round:
            # Only a confirmed leader may expire leases, so `serve` proposes the expiry after a ReadIndex round. This
            # empty keep-alive triggers such a round even if no client needs one.
            self._awaits_round = True
            self._rounds.add(Group(self, [0], [builders.keep_alive([])], deadline_ms=NEVER_MS))
            self._run_queue.schedule(READ_ROUNDS)

    def _propose_expiry(self) -> None:
        """Propose to delete expired leases. A lease is spared if a keep-alive for it has arrived, however late."""
        spared: set[int] = set()
        for group in (*self._rounds.lease_requests(), *self._waiting):
            for command in group.commands:
                if command[0] == KEEP_ALIVE and self._refusal(group, command) is None:
                    spared.update(KeepAliveCommand(*command).leases)
        chosen = list(islice((lease_id for lease_id in self._expired if lease_id not in spared), LEASES_PER_STEP_MAX))
        if chosen:
            self._propose_command(EXPIRE, builders.expire_leases(self._term, chosen), chosen)

    def _propose_command(self, kind: str, command: Command, lease_ids: Sequence[int]) -> None:
        self._proposal_kind = self._last_kind = kind
        self._proposed_ids = frozenset(lease_ids)
        size_bytes = 64 + ROW_BYTES * len(lease_ids)
        # The proposal has no deadline, because keep-alives for its leases wait for its result. A timeout would release
        # them while the proposal could still be applied.
        self._propose(Group(self, [self._term], [command], size_bytes=size_bytes, deadline_ms=NEVER_MS))

    # The ResponseSink interface, which receives the answers to the lessor's own requests.

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """Handle the result of the lessor's own command: it was applied or refused, or its outcome is unknown.

        Expired leases that the command did not delete stay in `_expired`, so their expiry is proposed again.
        """
        if group.commands[0][0] == KEEP_ALIVE:
            self._awaits_round = False
            return
        error = error_of(answers[0]) if answers[0][0] == FAILED else None
        if error is not None:
            self._retry_at_ms = self._now_ms + RETRY_MS
        if not self._proposal_kind or group.request_ids[0] != self._term:
            return  # The answer belongs to a proposal of an earlier term.
        kind, lease_ids = self._proposal_kind, self._proposed_ids
        self._proposal_kind, self._proposed_ids = "", frozenset()
        if kind == CHECKPOINT:
            for lease_id in sorted(lease_ids):
                if lease_id in self._state_machine.store.leases and lease_id not in self._expired:
                    self._schedule_check(lease_id)
        # Answer the waiting requests now. If that were left to the next `step`, a new proposal about the same leases
        # could make them wait again.
        for waiting in self._take_waiting():
            if error is None:
                self._answer(waiting)
            else:
                waiting.refuse(error)
        self._run_queue.schedule(LEASES)

    # Lease deadlines, and the timing wheel that schedules the next check of each lease.

    def _set_deadline(self, lease_id: int, deadline_ms: Milliseconds) -> None:
        self._deadlines[lease_id] = deadline_ms
        if self._pauses:
            self._pauses_applied[lease_id] = len(self._pauses)

    def _deadline_ms(self, lease_id: int) -> Milliseconds:
        """The lease's deadline, extended for the pauses since it was set, as `on_pause` describes."""
        deadline_ms, applied = self._deadlines.get(lease_id), self._pauses_applied.get(lease_id, 0)
        is_current = applied == len(self._pauses) or lease_id in self._expired  # No pause revives an expired lease.
        if deadline_ms is not None and is_current:
            return deadline_ms
        lease = self._state_machine.store.leases.get(lease_id)
        assert lease is not None, "the lease exists"
        if deadline_ms is None:
            deadline_ms = self._leader_since_ms + (0 if lease.has_lost_key else lease.remaining_ms)
        if not is_current:
            for pause_ms, end_ms in self._pauses[applied:]:
                if lease_id not in self._prolonged:
                    deadline_ms = end_ms + lease.remaining_ms
                    self._prolonged.add(lease_id)
                elif pause_ms >= min(lease.ttl_ms // SHORT_PAUSES_PER_TTL, LONG_PAUSE_MS):
                    deadline_ms += pause_ms
            self._set_deadline(lease_id, deadline_ms)
        return deadline_ms

    def _checkpoint_at_ms(self, lease_id: int, deadline_ms: Milliseconds) -> Milliseconds:
        """The time of the lease's next checkpoint, which writes its remaining time to the log.

        It is due once half of the remaining time recorded in the log has passed, or CHECKPOINT_INTERVAL_MS if sooner.
        """
        lease = self._state_machine.store.leases.get(lease_id)
        assert lease is not None, "the lease exists"
        left_ms = max(lease.remaining_ms // 2, lease.remaining_ms - CHECKPOINT_INTERVAL_MS)
        return deadline_ms - left_ms if left_ms >= CHECKPOINT_REMAINING_MS_MIN else deadline_ms

    def _check_lease(self, lease_id: int, now_ms: Milliseconds) -> None:
        if lease_id not in self._state_machine.store.leases:
            self._forget(lease_id)
            return
        deadline_ms = self._deadline_ms(lease_id)
        if deadline_ms <= now_ms:
            self._expired.add(lease_id)
        elif self._checkpoint_at_ms(lease_id, deadline_ms) <= now_ms:
            self._to_checkpoint.add(lease_id)
        else:
            self._schedule_check(lease_id)

    def _schedule_check(self, lease_id: int) -> None:
        """Put the lease into the timing wheel slot that ends at or right after its next checkpoint or expiry."""
        wheel = self._wheel_of(lease_id)
        if lease_id not in wheel and lease_id in self._state_machine.store.leases:
            wheel.add(lease_id, self._checkpoint_at_ms(lease_id, self._deadline_ms(lease_id)))

    def _wheel_of(self, lease_id: int) -> TimingWheel:
        return self._wheels[1 if has_key_lease_tag(lease_id) else 0]

    def _forget(self, lease_id: int) -> None:
        self._deadlines.pop(lease_id, None)
        self._pauses_applied.pop(lease_id, None)
        self._prolonged.discard(lease_id)
        for table in (self._expired, self._to_checkpoint, self._to_reset):
            table.discard(lease_id)
        self._wheel_of(lease_id).discard(lease_id)
