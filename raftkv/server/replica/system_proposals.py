"""Writes that members propose themselves.

They create the cluster, publish the member's address, expire sessions, handle the deadlines in resource pools, compact
history, and raise or clear the alarm of a store over its quota. Compaction to free space near the quota is in space.py.
"""

from collections import deque
from typing import Any, Callable, Final, Sequence

from raftkv.common.units import Milliseconds, NodeId, Revision
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.server.replica.ports import StateMachine
from raftkv.wire import builders
from raftkv.wire.commands import (
    OK,
    Answer,
    Command,
)
from raftkv.wire.identity import MEMBER
from raftkv.wire.settings import Settings

SAMPLES_PER_AGE: Final = 32
SAMPLE_INTERVAL_MS_MIN: Final = 1_000
SLACK: Final = 10  # History may exceed the revision limit by a tenth, so that not every check proposes a compaction.


class AutoCompaction:
    """Decides when history is compacted: by age and by number of revisions.

    Age is measured in replicated time, a cluster-wide clock that stands still without a leader. So an outage does not
    shorten history. Every member records when each sampled revision was reached, because it may become the leader. A
    restart loses these samples, so ages are then counted from the restart.
    """

    def __init__(self, *, age_ms_max: Milliseconds, revisions_max: int) -> None:
        assert age_ms_max > 0 and revisions_max > 0, "history is kept for some time"
        self._age_ms_max = age_ms_max
        self._revisions_max = revisions_max
        self._interval_ms = max(SAMPLE_INTERVAL_MS_MIN, age_ms_max // SAMPLES_PER_AGE)
        self._samples: deque[tuple[Milliseconds, Revision]] = deque(maxlen=SAMPLES_PER_AGE + 2)

    def record(self, clock_ms: Milliseconds, revision: Revision) -> None:
        """Record that the store had `revision` at `clock_ms` (cluster time), at most once per sampling interval."""
        samples = self._samples
        if not samples or clock_ms - samples[-1][0] >= self._interval_ms:
            samples.append((clock_ms, revision))

    def revision_to_compact(self, clock_ms: Milliseconds, revision: Revision, compact_revision: Revision) -> Revision:
        """The revision to compact at, or 0 if no compaction is due."""
        target = 0
        if revision - max(compact_revision, 1) > self._revisions_max + self._revisions_max // SLACK:
            target = revision - self._revisions_max
        for sampled_ms, reached in self._samples:
            if sampled_ms > clock_ms - self._age_ms_max:
                break
            target = max(target, reached)
        assert target <= revision, "only past revisions are compacted"
        return target if target > max(compact_revision, 1) else 0


TIMEOUT_MS = 5_000
SIZE_BYTES = 256
REPEAT_MS = 10_000
QUOTA_CLEARED_PERCENT = 95


class BootstrapRecord:
    """The first command of a new cluster, proposed by its first leader: random cluster id, members and settings."""

    def __init__(
        self, cluster_id: int, cluster_name: str, members: Sequence[tuple[NodeId, str, str]], settings: Settings
    ) -> None:
        assert cluster_id > 0, "0 means that the cluster id is not known yet"
        self.cluster_id = cluster_id
        self.cluster_name = cluster_name
        self.members = [list(member) for member in members]
        self.names: dict[NodeId, str] = {node_id: name for node_id, name, _ in members}
        self.settings = settings

    def command(self) -> Command:
        """The CREATE_CLUSTER command."""
        return builders.create_cluster(self.cluster_id, self.cluster_name, self.members, self.settings.to_items())


class SystemProposals:
    """Proposes the member's own commands, such as alarms and compactions, one at a time, and receives the answers.

    Every check starts from the state of the store. So if a proposal is lost, refused or repeated by a new leader, the
    next check still proposes the right thing.
    """

    def __init__(
        self,
        state_machine: StateMachine,
        bootstrap: BootstrapRecord,
        own_record: Callable[[], list[Any]],
        submit: Callable[[Group], None],
        auto_compaction: AutoCompaction,
        quota_bytes: int,
    ) -> None:
        self._quota_bytes = quota_bytes
        self._auto_compaction = auto_compaction
        self._state_machine = state_machine
        self._bootstrap = bootstrap
        self._own_record = own_record
        self._submit = submit
        self._is_pending = False
        self._last_command: Command = []
        self._last_proposed_ms: Milliseconds = 0
        self._last_succeeded = False  # True if the last command is in the log, even if it is not applied here yet.
        self.sink_state = SINK_READY
        self.is_due = True  # If True, `propose_missing` runs at the next tick, not after the usual interval.

    def propose_missing(
        self, now_ms: Milliseconds, clock_ms: Milliseconds, *, leading: bool, delays_alarm: bool, ends_alarms: bool
    ) -> None:
        """Propose the first system command that the state of the store calls for. `clock_ms` is replicated time.

        With `delays_alarm`, a store over its quota raises no alarm yet. With `ends_alarms`, a majority has room, so the
        leader clears the alarms (space.py).
        """
        self.is_due = False
        store = self._state_machine.store
        self._auto_compaction.record(clock_ms, store.revision)
        if self._is_pending:
            return
        record = self._own_record()
        has_alarm = record[0] in store.full_members
        # To clear the alarm, the store must shrink to a little below the quota. Otherwise the alarm would flap whenever
        # a page is allocated or freed.
        bytes_max = self._quota_bytes * QUOTA_CLEARED_PERCENT // 100 if has_alarm else self._quota_bytes
        if not store.cluster_id:
            if leading:
                self._propose(self._bootstrap.command(), now_ms)
        elif not self.is_published:
            self._propose_unless_repeated(builders.publish_member(*record), now_ms)
        elif (store.db_size_in_use_bytes > bytes_max) != has_alarm and (has_alarm or not delays_alarm):
            self._propose_unless_repeated(builders.set_alarm(record[0], is_on=not has_alarm), now_ms)
        elif not leading:
            return
        # The leader clears the alarms of other members. A member that is down or has a lower quota would never clear
        # its own.
        elif ends_alarms and store.full_members:
            self._propose(builders.set_alarm(min(store.full_members), is_on=False), now_ms)
        elif (deadline_ms := store.pool_deadline_ms) is not None and deadline_ms <= clock_ms:
            self._propose(builders.pool_tick(), now_ms)
        elif (deadline_ms := store.earliest_deadline_ms) is not None and deadline_ms <= clock_ms:
            self._propose(builders.expire_sessions(), now_ms)
        elif revision := self._auto_compaction.revision_to_compact(clock_ms, store.revision, store.compact_revision):
            self._propose(builders.compact(revision), now_ms)

    @property
    def is_published(self) -> bool:
        """Whether the store has this member's current name, data directory id, addresses, version and priority."""
        node_id, *own = self._own_record()
        for member in self._state_machine.store.members():
            if member["id"] == node_id:
                return own == [
                    member["name"],
                    member["incarnation"],
                    member["address"],
                    member["peer_address"],
                    member["version"],
                    member["priority"],
                ]
        return False

    def on_leader_change(self) -> None:
        """Stop waiting for the pending proposal. The next tick checks again whether a command must be proposed."""
        self._is_pending = False
        self.is_due = True

    def _propose_unless_repeated(self, command: Command, now_ms: Milliseconds) -> None:
        """Propose a command, unless the same command has just succeeded.

        A member that is slow to apply it still sees the old state, and would otherwise fill the log with repeats.
        """
        if not (self._last_succeeded and command == self._last_command and now_ms < self._last_proposed_ms + REPEAT_MS):
            self._propose(command, now_ms)

    def _propose(self, command: Command, now_ms: Milliseconds) -> None:
        self._is_pending = True
        self._last_command, self._last_proposed_ms, self._last_succeeded = command, now_ms, False
        group = Group(self, [0], [command], size_bytes=SIZE_BYTES, deadline_ms=now_ms + TIMEOUT_MS, caller=MEMBER)
        self._submit(group)

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """Receive the answer to the proposal. After a success, `propose_missing` runs again at the next tick."""
        self._is_pending = False
        self._last_succeeded = answers[0][0] == OK
        self.is_due = self.is_due or self._last_succeeded  # Another system command may be needed, too.
