"""Membership changes as clients request them (Raft dissertation, chapter 4): by name, one at a time, on the leader.

A new member is first recorded through the log, so that all members know its address, and then added as a learner. If it
is to vote, the leader promotes it once it has caught up. A leader that is to be removed transfers leadership first, and
the client repeats the request at the next leader. Changes that the core would refuse (raft/changes.py) are refused
before anything is recorded. Requests can be repeated: steps that are done already are skipped.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Callable, Final, Sequence

from raftkv.common.limits import Limits
from raftkv.common.units import Index, Milliseconds, NodeId
from raftkv.errors import (
    InvalidRequest,
    LeadershipLost,
    MemberNotFound,
    MembershipBusy,
    MembershipRefused,
    OutcomeUnknown,
    PeerAddressTaken,
    RaftKVError,
    TransferRefused,
)
from raftkv.server.raft.changes import Change
from raftkv.server.raft.node import Raft
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.server.replica.ports import StateMachine
from raftkv.server.store.auth.access import Access
from raftkv.wire import builders
from raftkv.wire.commands import FAILED, OK, Answer, Command, error_of, failure
from raftkv.wire.names import NAME_RULE, is_name
from raftkv.wire.rows import MemberRecord

SIZE_BYTES: Final = 256  # The assumed size of each command that a membership change proposes.
NAME_BYTES_MAX: Final = 256

_ADDRESS: Final = re.compile(r"[^\s/@]+:\d{1,5}\Z")
_LISTS: Final = ("promote", "demote", "remove")

# The fields that are returned for each member when a change is done.
_MEMBER_FIELDS: Final = ("id", "name", "address", "peer_address", "version", "wants_vote")

Done = Callable[[Answer], None]


@dataclass(frozen=True, slots=True)
class NewMember:
    """A member to add.

    `name` is empty if the member at `peer_address` supplies its own name. If `learner` is None, the member's existing
    record in the member table decides; without a record the member becomes a voter. `incarnation` identifies a data
    directory. If it is None, the first member that starts under this name claims the record.
    """

    name: str
    peer_address: str
    learner: bool | None
    incarnation: int | None


@dataclass(frozen=True, slots=True)
class Request:
    """The change that a client requests. Members are given by name, or by id as text."""

    add: tuple[NewMember, ...] = ()
    promote: tuple[str, ...] = ()
    demote: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    move: tuple[tuple[str, str], ...] = ()  # Each pair is a member and its new peer address.
    force: bool = False


@dataclass(slots=True)
class _Job:
    """The running change. `index` is the log index of the configuration to wait for, or 0 until it is proposed."""

    request: Request
    done: Done
    deadline_ms: Milliseconds
    change: Change
    ids: dict[str, NodeId]
    commands: list[Command] = field(default_factory=list)
    index: Index = 0
    transfers_leadership: bool = False


def read_request(mapping: Any) -> Request:
    """Decode the argument of CHANGE_MEMBERS. Raises InvalidRequest."""
    if type(mapping) is not dict or set(mapping) - {"add", *_LISTS, "move", "force"}:
        raise InvalidRequest("a membership change must be a mapping of add, promote, demote, remove, move and force")
    lists: dict[str, tuple[str, ...]] = {}
    for key in _LISTS:
        names = mapping.get(key, [])
        if type(names) is not list or not all(map(_is_name, names)):
            raise InvalidRequest(f"{key} of a membership change must list names")
        lists[key] = tuple(names)
    add, move, force = mapping.get("add", []), mapping.get("move", []), mapping.get("force", False)
    if type(add) is not list or type(move) is not list or type(force) is not bool:
        raise InvalidRequest("add and move of a membership change must be lists, and force a flag")
    return Request(add=tuple(map(_read_new_member, add)), move=tuple(map(_read_move, move)), force=force, **lists)


def _read_move(item: Any) -> tuple[str, str]:
    if type(item) is not list or len(item) != 2 or not _is_name(item[0]):
        raise InvalidRequest("a move must be the name of a member and a peer address")
    _check_address(item[1])
    return item[0], item[1]


def _check_address(peer_address: Any) -> None:
    if not _is_name(peer_address) or not _ADDRESS.match(peer_address):
        raise InvalidRequest(f"a peer address must be HOST:PORT, not {peer_address!r}")


def _read_new_member(item: Any) -> NewMember:
    if type(item) is not list or len(item) != 4:
        raise InvalidRequest(
            "a new member must be a list of its name, its peer address, whether it stays a learner, and its incarnation"
        )
    name, peer_address, learner, incarnation = item
    if name != "" and not is_name(name):
        raise InvalidRequest(f"the name of a new member {NAME_RULE}, is {name!r}")
    if type(learner) not in (bool, type(None)):
        raise InvalidRequest("whether a new member stays a learner must be a flag, or null")
    _check_address(peer_address)
    if incarnation is not None and (type(incarnation) is not int or incarnation <= 0):
        raise InvalidRequest("an incarnation must be an integer above 0")
    return NewMember(name, peer_address, learner, incarnation)


def _check_free(peer_address: str, table: Sequence[MemberRecord], but: NodeId | None) -> None:
    """Raises PeerAddressTaken if a member other than `but` has this address."""
    for other in table:
        if other["peer_address"] == peer_address and other["id"] != but:
            who = repr(other["name"]) if other["name"] else str(other["id"])
            raise PeerAddressTaken(f"{peer_address} is the peer address of member {who}")


def _is_name(value: Any) -> bool:
    return type(value) is str and 0 < len(value) <= NAME_BYTES_MAX and value.isprintable()


def name_of(node_id: NodeId, members: Sequence[MemberRecord]) -> str:
    """The name of a member for messages, or its id if it has no name yet."""
    return next((member["name"] for member in members if member["id"] == node_id), "") or str(node_id)


class Reconfiguration:
    """Executes membership changes on the leader. It also receives the answers to its own proposals."""

    sink_state = SINK_READY

    def __init__(
        self,
        raft: Raft,
        state_machine: StateMachine,
        limits: Limits,
        *,
        submit: Callable[[Group], None],
        not_leader_error: Callable[[], RaftKVError],
        draw_id: Callable[[], NodeId],
    ) -> None:
        self._raft = raft
        self._state_machine = state_machine
        self._limits = limits
        self._submit = submit
        self._not_leader_error = not_leader_error
        self._draw_id = draw_id
        self.job: _Job | None = None

    # Accepting and planning a client's membership change.

    def change(self, request: Request, done: Done, now_ms: Milliseconds, deadline_ms: Milliseconds) -> None:
        """Execute the request. `done` gets [OK, mapping] once the change is applied here, or a failure."""
        if not self._raft.is_leader:
            done(failure(self._not_leader_error()))
        elif self.job is not None:
            done(failure(MembershipBusy("another membership change is running")))
        else:
            try:
                self.job = self._plan(request, done, deadline_ms)
                self._start(self.job, now_ms)
            except RaftKVError as error:
                self.job = None
                done(failure(error))

    def change_for_group(self, group: Group, access: Access, now_ms: Milliseconds) -> None:
        """Execute a CHANGE_MEMBERS request that arrived through `Service.forward`, on this or another member.

        `group` holds just that request and receives the answer.
        """
        try:
            access.check(group.commands[0], *group.caller)
            request = read_request(group.commands[0][1])
        except LookupError as error:
            group.refuse(InvalidRequest(str(error)))
            return
        except RaftKVError as error:
            group.refuse(error)
            return
        self.change(request, lambda answer: group.sink.on_answers(group, [answer]), now_ms, group.deadline_ms)

    def _plan(self, request: Request, done: Done, deadline_ms: Milliseconds) -> _Job:
        """Plan a membership change: resolve names to ids, and skip steps already done. Raises MembershipRefused."""
        table = self._state_machine.store.members()
        records = {member["name"]: member for member in table if member["name"]}
        by_id = {str(member["id"]): member for member in table}
        now = self._raft.configuration
        ids: dict[str, NodeId] = {}
        commands: list[Command] = []
        new_records = 0
        for new_member in request.add:
            record = self._record_of(new_member, table)
            new_records += record is None
            if len(table) + new_records > self._limits.members_max:
                raise MembershipRefused(f"a cluster has at most {self._limits.members_max} members (members_max)")
            ids[new_member.name] = node_id = self._draw_id() if record is None else record["id"]
            announced = new_member.learner is None and record is not None
            wants_vote = record["wants_vote"] if record is not None and announced else not new_member.learner
            wants_vote = wants_vote and node_id not in now.voters
            wanted = (new_member.name, new_member.peer_address, wants_vote)
            if record is None or (record["name"], record["peer_address"], record["wants_vote"]) != wanted:
                commands.append(builders.record_member(node_id, *wanted))
        chosen: dict[str, frozenset[NodeId]] = {}
        for key, names in (("promote", request.promote), ("demote", request.demote), ("remove", request.remove)):
            found = []
            for name in names:
                record = records.get(name) or by_id.get(name)
                if record is None:
                    raise MemberNotFound(f"there is no member {name!r}")
                if key == "remove" and record["id"] not in now.members():
                    commands.append(builders.forget_member(record["id"]))
                else:
                    found.append(record["id"])
            chosen[key] = frozenset(found)
        for name, peer_address in request.move:
            record = records.get(name) or by_id.get(name)
            if record is None:
                raise MemberNotFound(f"there is no member {name!r}")
            _check_free(peer_address, table, record["id"])
            commands.append(builders.record_member(record["id"], record["name"], peer_address, record["wants_vote"]))
        change = Change(learn=frozenset(ids.values()) - now.members(), **chosen)
        if change.member_ids():
            self._raft.check_change(change, force=request.force)
        return _Job(request, done, deadline_ms, change, ids, commands)

    def _record_of(self, new_member: NewMember, table: Sequence[MemberRecord]) -> MemberRecord | None:
        """The record of `new_member` in the member table, if an earlier request made one. Raises MembershipRefused."""
        record = next((member for member in table if new_member.name and member["name"] == new_member.name), None)
        if record is None and new_member.name:
            announced = [member for member in table if not member["name"] and member["incarnation"] is None]
            record = next((one for one in announced if one["peer_address"] == new_member.peer_address), None)
        _check_free(new_member.peer_address, table, None if record is None else record["id"])
        if record is None:
            return None
        if record["incarnation"] in (None, new_member.incarnation):
            return record
        raise MembershipRefused(
            f"there is a member {new_member.name!r} already; if its disk was replaced, remove it first, "
            "or take another name",
            details={"id": record["id"]},
        )

    # Carrying out a membership change.

    def _start(self, job: _Job, now_ms: Milliseconds) -> None:
        leaving = job.change.remove | job.change.demote
        if self._raft.node_id in leaving and self._transfer_leadership(job, leaving):
            return
        if job.commands:
            group = Group(
                self,
                [0] * len(job.commands),
                job.commands,
                size_bytes=SIZE_BYTES * len(job.commands),
                deadline_ms=job.deadline_ms,
            )
            self._submit(group)
        else:
            self._configure(job)

    def _transfer_leadership(self, job: _Job, leaving: frozenset[NodeId]) -> bool:
        """Start a leadership transfer to a voter that stays in the cluster.

        Returns False if there is no such voter, or if the transfer is refused and the request has `force`. This leader
        then removes or demotes itself without a transfer (4.2.2).
        """
        raft = self._raft
        if not raft.configuration.voters - leaving - {raft.node_id}:
            return False
        try:
            raft.transfer_leadership(avoid=leaving)
        except TransferRefused:
            if job.request.force:
                return False
            raise
        job.transfers_leadership = True
        return True

    def _configure(self, job: _Job) -> None:
        if not job.change.member_ids():
            self._finish(job)
            return
        job.index, _ = self._raft.propose_change(job.change, force=job.request.force)

    def _finish(self, job: _Job) -> None:
        self.job = None
        voters = self._raft.configuration.voters
        members = [
            {key: member[key] for key in _MEMBER_FIELDS} | {"voter": member["id"] in voters}
            for member in self._state_machine.store.members()
        ]
        job.done([OK, {"ids": job.ids, "members": members, "cluster_id": self._state_machine.store.cluster_id}])

    def _fail(self, error: RaftKVError) -> None:
        job, self.job = self.job, None
        if job is not None:
            job.done(failure(error))

    # Events that advance or finish the running change.

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        """Handle the answers to the proposed member records: fail the change, or propose the new configuration."""
        job = self.job
        if job is None or job.commands is not group.commands:
            return
        refused = [answer for answer in answers if answer[0] == FAILED]
        if refused:
            self._fail(error_of(refused[0]))
            return
        try:
            self._configure(job)
        except RaftKVError as error:
            self._fail(error)

    def on_applied(self, index: Index) -> None:
        """The entry at `index` is applied.

        The change is done once its final configuration is applied. A joint configuration is never the final one.
        """
        job = self.job
        if job is None or not job.index or index < job.index:
            return
        raft = self._raft
        if raft.configuration.voters_outgoing or raft.history.latest_index > index:
            job.index = raft.history.latest_index if raft.history.latest_index > index else index + 1
        else:
            self._finish(job)

    def on_leadership_lost(self) -> None:
        """Fail the running change. If the change itself transferred leadership, redirect its client to the leader."""
        job = self.job
        if job is not None:
            self._fail(self._not_leader_error() if job.transfers_leadership else LeadershipLost())

    def tick(self, now_ms: Milliseconds) -> None:
        """Several times a second: time out requests that take too long, and promote learners that have caught up."""
        raft, job = self._raft, self.job
        if job is not None:
            # The transfer has failed only if it is over and this member still leads. After a successful transfer,
            # this tick may run before `on_leadership_lost` finishes the change.
            if job.transfers_leadership and raft.is_leader and not raft.is_transferring:
                self._fail(
                    MembershipBusy("leadership was not transferred away from the member to be removed or demoted")
                )
            elif job.deadline_ms <= now_ms:
                self._fail(OutcomeUnknown("the change is not finished yet; it continues in the background"))
        elif raft.is_leader and raft.configuration.learners:
            self._promote_learner()

    def _promote_learner(self) -> None:
        learners = self._raft.configuration.learners
        for member in self._state_machine.store.members():
            if member["wants_vote"] and member["id"] in learners:
                try:
                    self._raft.propose_change(Change(promote=frozenset({member["id"]})))
                except RaftKVError:
                    continue  # The learner has not caught up, or another change is running. The next tick retries.
                return
