"""Which requests a member refuses, and with which error.

A refusal follows from the member's state (role, store, disk), the other members' versions, or a limit: on requests in
progress, on the cost of a write, or on RESERVED writes (over the storage quota). The limits bound memory, and not
the time that a write waits: docs/contributing/decisions/0009-overload.md has the rules for that.

The counts include the requests that have just arrived, so a limit is never exceeded. A batch of requests is refused
whole. A client whose batch alone exceeds the limit still succeeds, because it retries each request after a different
delay, and so in smaller batches.
"""

from typing import Any, Final, Mapping, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import NO_NODE, NodeId
from raftkv.errors import (
    NoQuorum,
    NoSpace,
    NotLeader,
    Overloaded,
    RaftKVError,
    ShuttingDown,
    Unreachable,
    Unsupported,
    UserEmpty,
)
from raftkv.server.raft.node import Raft
from raftkv.server.replica.groups import Group
from raftkv.server.replica.large_appends import refusals_of_appends
from raftkv.server.replica.large_rewrites import refusals_of_rewrites
from raftkv.server.replica.no_store import NoStore, StoreCheck
from raftkv.server.replica.ports import StateMachine
from raftkv.server.replica.reads import PendingReads, ReadExecutor
from raftkv.server.replica.repeated_scans import refusals_of_scans
from raftkv.server.replica.space import SpaceControl
from raftkv.server.replica.write_queue import ProposedWrites, WriteQueue
from raftkv.server.store.store import Store
from raftkv.server.store.tally import is_over_share, share_text
from raftkv.wire import causes
from raftkv.wire.admin_layouts import SetAlarmCommand
from raftkv.wire.commands import APPEND, GUARDED, RESERVED, SET_ALARM, SYSTEM_WRITES, TXN, Answer, Command, walk
from raftkv.wire.layouts import view
from raftkv.wire.rows import MemberHint
from raftkv.wire.users import ISSUE_TOKEN
from raftkv.wire.versions import FIRST_RELEASE, SINCE, Version, read_version, show_version

RESERVE_PERCENT: Final = 10
"""Headroom for writes that must succeed even at the quota (RESERVED), such as a job's result or a lock's key.

They may exceed the quota of the store or of a role by this percentage. The same percentage of `leases_max` is also
kept free for them.
"""
# On a full disk, the number of logins is limited to the size of a WAL segment divided by this. A login takes about 200
# bytes of the log.
SEGMENT_BYTES_PER_LOGIN = 4_096


def refusal_of_writes(limits: Limits, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if `commands` writes with a total of `size_bytes` would exceed the limits on pending writes."""
    if commands > limits.pending_writes_max:
        return _overloaded("pending_writes_max", limits.pending_writes_max)
    if size_bytes > limits.pending_writes_bytes_max:
        return _overloaded("pending_writes_bytes_max", limits.pending_writes_bytes_max)
    return None


def refusal_of_user(limits: Limits, queue: WriteQueue, user: str, commands: int, size_bytes: int) -> Overloaded | None:
    """The error if this user has too many of the pending writes. `commands` and `size_bytes` count all users."""
    own, limit = queue.commands_by_user.of(user), limits.pending_writes_max
    what, name = "queued writes", "pending_writes_max"
    if not is_over_share(own, limit - commands):
        own, limit = queue.bytes_by_user.of(user), limits.pending_writes_bytes_max
        what, name = "bytes of queued writes", "pending_writes_bytes_max"
        if not is_over_share(own, limit - size_bytes):
            return None
    text = share_text(f"user {user!r}", own, what, name, limit)
    return Overloaded(f"{text}: try again later", details={"user": user})


def refusal_of_reads(limits: Limits, commands: int) -> Overloaded | None:
    """The error if `commands` reads would exceed the limit on pending reads."""
    return _overloaded("pending_reads_max", limits.pending_reads_max) if commands > limits.pending_reads_max else None


def refusal_of_reserved(limits: Limits, used_bytes: int) -> NoSpace | None:
    """The error for a RESERVED write if the store is more than RESERVE_PERCENT over its quota, else None.

    RESERVED writes are those that are allowed to exceed the quota.
    """
    # The quota check does not see applied writes that are not on disk yet, up to `overlay_bytes_max`. Ordinary writes
    # can therefore overshoot the quota by that much, so the limit for RESERVED writes is raised by the same amount.
    bytes_max = limits.quota_bytes * (100 + RESERVE_PERCENT) // 100 + limits.overlay_bytes_max
    if used_bytes <= bytes_max:
        return None
    return NoSpace(
        f"the store has {used_bytes} bytes, and the quota with its reserve is {bytes_max}: delete keys "
        "or raise quota_bytes; `raftkv doctor --usage` shows what uses the space"
    )


def refusals_by_cost(store: Store, commands: Sequence[Command], operations: set[int]) -> dict[int, Answer]:
    """The failures of those valid writes that the stored data makes too expensive, by their position in `commands`.

    `operations` has the operation of each command. The store must be readable.
    """
    refusals: dict[int, Answer] = {}
    if not operations.isdisjoint((TXN, GUARDED, RESERVED)):
        walked = [walk(command) for command in commands]
        refusals |= refusals_of_rewrites(store, walked)
        refusals |= refusals_of_scans(store, walked)
    if not operations.isdisjoint((APPEND, GUARDED)):
        refusals |= refusals_of_appends(store, commands)
    return refusals


def _overloaded(name: str, limit: int) -> Overloaded:
    return Overloaded(f"too many requests are in progress on this member ({name} is {limit}): try again later")


class Redirects:
    """Errors that tell a client which members can serve it instead."""

    __slots__ = ("_bootstrap_names", "_raft", "_state_machine")

    def __init__(self, raft: Raft, state_machine: StateMachine, bootstrap_names: Mapping[NodeId, str]) -> None:
        """`bootstrap_names` maps member ids to names. It is used until the store has the members' records."""
        self._raft = raft
        self._state_machine = state_machine
        self._bootstrap_names = bootstrap_names

    def leader(self) -> MemberHint | None:
        """The leader; None while none is known."""
        leader = self._raft.leader
        if leader == NO_NODE:
            return None
        for member in self.members():
            if member["id"] == leader:
                return member
        return {"id": leader, "name": self._bootstrap_names.get(leader, ""), "address": ""}

    def members(self) -> list[MemberHint]:
        """All members, so that a client can try another one."""
        return [
            {"id": member["id"], "name": member["name"], "address": member["address"]}
            for member in self._state_machine.store.members()
        ]

    def no_quorum(self) -> NoQuorum:
        """The error of a member that cannot reach a majority. The request was not executed."""
        return NoQuorum(details={"members": self.members()})

    def shutting_down(self) -> ShuttingDown:
        """The error of a member that is shutting down."""
        return ShuttingDown(details={"leader": self.leader(), "members": self.members()})

    def not_leader_error(self) -> RaftKVError:
        """NotLeader with hints, or NoQuorum if this member knows no leader and cannot reach a majority."""
        if self._raft.leader == NO_NODE and not self._raft.has_quorum_contact():
            return self.no_quorum()
        return NotLeader(details={"leader": self.leader(), "members": self.members()})


class VersionGate:
    """Refuses writes that some member's version does not know yet, as in the middle of an upgrade.

    Members publish their version through the log (PUBLISH_MEMBER). A member that has published none is ignored: if it
    is too old, it stops at the first entry that it does not know. `since` maps each kind of write to the version that
    introduced it.
    """

    __slots__ = ("_known_to_all", "_since", "_state_machine")

    def __init__(self, state_machine: StateMachine, since: Mapping[int, Version] = SINCE) -> None:
        self._state_machine = state_machine
        self._since = since
        self._known_to_all: Final = frozenset(
            operation for operation, version in since.items() if version <= FIRST_RELEASE
        )

    def refusal(self, commands: Sequence[Command]) -> Unsupported | None:
        """The error if some member's version does not know one of the commands, else None.

        The check is cheap for most commands, because every version knows them.
        """
        known_to_all = self._known_to_all
        for command in commands:
            if command[0] not in known_to_all:
                refusal = self._refusal_of(command[0])
                if refusal is not None:
                    return refusal
        return None

    def _refusal_of(self, operation: int) -> Unsupported | None:
        since = self._since.get(operation)
        if since is None:
            return Unsupported(
                f"operation {operation} is not known to the leader: upgrade every member",
                details={"cause": causes.UNKNOWN_OPERATION},
            )
        behind = []
        for member in self._state_machine.store.members():
            version = read_version(member["version"])
            if version is not None and version < since:
                behind.append(f"{member['name']} has {member['version']}")
        if not behind:
            return None
        needed = show_version(since)
        return Unsupported(
            f"operation {operation} needs version {needed} on every member, {', '.join(behind)}: upgrade first",
            details={"version": needed},
        )


class Admission:
    """Decides whether this member takes a batch of requests. Each check returns its refusal, or None."""

    def __init__(
        self,
        raft: Raft,
        state_machine: StateMachine,
        limits: Limits,
        *,
        redirects: Redirects,
        version_gate: VersionGate,
        space: SpaceControl,
        write_queue: WriteQueue,
        proposed_writes: ProposedWrites,
        pending_reads: PendingReads,
        read_executor: ReadExecutor,
    ) -> None:
        self._raft = raft
        self._state_machine = state_machine
        self._limits = limits
        self._redirects = redirects
        self._version_gate = version_gate
        self._space = space
        self._write_queue = write_queue
        self._proposed_writes = proposed_writes
        self._pending_reads = pending_reads
        self._read_executor = read_executor
        self._store_check = StoreCheck(raft, state_machine)
        self.may_lack_store = True  # This becomes False for good once the store holds the cluster's data.
        self.is_closing = False
        self._logins_while_full = 0

    @property
    def no_store(self) -> NoStore | None:
        """Why this member's store does not hold the cluster's data yet (no_store.py); None if it does."""
        why = self._store_check.why_missing() if self.may_lack_store else None
        self.may_lack_store = why is not None
        return why

    def refusal_without_store(self) -> RaftKVError | None:
        """The error for every request, administration included, while this member has no usable store; else None.

        That is the case while the member is new and has no data yet, or while its store is being rebuilt.
        """
        why = self.no_store
        if why is None:
            return None
        details: dict[str, Any] = {"lacks": "store"}
        if why is NoStore.FOUNDING and self._raft.leader == NO_NODE:
            # This error has an empty member list, because the store lists no members yet. The empty list tells clients
            # that the cluster is just starting, so they wait longer.
            error = self._redirects.not_leader_error()
            error.details.update(details)
            return error
        # The error is `unreachable` because it makes clients of all releases try another member. After `overloaded`
        # they would retry on this member.
        return Unreachable(why.value, details=details)

    def refusal_on_follower(self) -> RaftKVError | None:
        """The error with which to refuse a write or lease request.

        It is None if this member leads, has a usable store and is not stopping.
        """
        if self.is_closing:
            return self._redirects.shutting_down()
        if not self._raft.is_leader:
            return self._redirects.not_leader_error()
        return self.refusal_without_store()

    def refusal_to_queue(self, group: Group, write_block: RaftKVError | None) -> RaftKVError | None:
        """The error if this member cannot queue these writes now. `write_block` is that of `Service`."""
        raft, limits = self._raft, self._limits
        if self.is_closing or not raft.is_leader or raft.lacks_store:
            return self.refusal_on_follower()
        # The members' own writes are few, and they must get through even when clients overload the member.
        if group.commands[0][0] in SYSTEM_WRITES:
            return self._refusal_of_system_write(group.commands[0], write_block)
        if write_block is not None:
            return write_block
        if self.may_lack_store and self.no_store is not None:
            # This check follows the one for system writes, because the write that bootstraps the cluster needs no
            # store.
            return self.refusal_without_store()
        queue, proposals = self._write_queue, self._proposed_writes
        commands = proposals.pending_commands + queue.pending_commands + len(group.commands)
        size_bytes = proposals.pending_bytes + queue.size_bytes + group.size_bytes
        if commands > limits.pending_writes_max or size_bytes > limits.pending_writes_bytes_max:
            return refusal_of_writes(limits, commands, size_bytes)
        user = group.caller.user
        return refusal_of_user(limits, queue, user, commands, size_bytes) if user else None

    def _refusal_of_system_write(self, command: Command, write_block: RaftKVError | None) -> RaftKVError | None:
        if command[0] == SET_ALARM:
            alarm = view(SetAlarmCommand, command)
            if alarm.on and not self._space.accepts_alarm(alarm.node_id):
                return NoSpace("no alarm is raised, because a majority of the members is within its quota")
        if write_block is None:
            self._logins_while_full = 0
        elif command[0] == ISSUE_TOKEN and isinstance(write_block, NoSpace) and self._state_machine.store.has_room:
            # Logins are allowed on a full disk, because etcd clients cannot read without a token. Each login is a log
            # entry. Their number is limited, so that most of the preallocated WAL segment stays free for elections.
            self._logins_while_full += 1
            if self._logins_while_full <= self._limits.wal_segment_bytes // SEGMENT_BYTES_PER_LOGIN:
                return None
        return write_block

    def refusal_by_store(self, group: Group) -> RaftKVError | None:
        """The error if the applied state rules out these writes: by logins, the members' versions, or quotas."""
        store = self._state_machine.store
        # Applying the write would refuse it too, but clients that are not logged in must not be able to fill the log.
        # The members' own writes need no login.
        if group.caller.user is None and store.auth.enabled and group.commands[0][0] not in SYSTEM_WRITES:
            return UserEmpty()
        refusal: RaftKVError | None = self._version_gate.refusal(group.commands)
        if refusal is None and store.cluster.alarms and any(command[0] == RESERVED for command in group.commands):
            refusal = refusal_of_reserved(self._limits, store.db_size_in_use_bytes)
        if refusal is None and store.auth.quotas and group.caller.user:
            # Checking a byte quota reads the store, so the store must be readable.
            refusal = self._state_machine.refusal
        return refusal

    def refusal_to_confirm(self, read_block: Unreachable | None) -> RaftKVError | None:
        """The error if this member cannot serve linearizable reads now. `read_block` is that of `Service`."""
        if self.is_closing:
            return self._redirects.shutting_down()
        if self.may_lack_store and self.no_store is not None:
            return self.refusal_without_store()
        if read_block is not None:
            return read_block
        return self._redirects.not_leader_error() if self._raft.leader == NO_NODE else None

    def overload_of_reads(self, group: Group) -> Overloaded | None:
        """The error if too many reads are waiting, whether for ReadIndex, for apply, or for a slow client."""
        confirming = self._pending_reads.pending_commands - self._pending_reads.lease_commands
        commands = confirming + self._read_executor.pending_commands + len(group.commands)
        return refusal_of_reads(self._limits, commands) if commands > self._limits.pending_reads_max else None
