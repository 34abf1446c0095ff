"""Permissions of requests on real members: where they are checked, and that no refused request gets data."""

from typing import Any

import pytest

from raftkv.server.replica.groups import SINK_READY, SINK_STALLED, Group
from raftkv.server.replica.watch_service import Waiter
from raftkv.wire.commands import GET, LEASE_GRANT, LEASE_TTL, LEASES, PUT, RANGE, SERIALIZABLE, WITH_KEYS, Answer
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.protocol import CHANGE_MEMBERS, KEEP_ALIVE, WAIT, WATCH_CREATE
from raftkv.wire.users import (
    AUTH_DISABLE,
    AUTH_ENABLE,
    AUTH_STATUS,
    READ,
    READWRITE,
    ROLE_ADD,
    ROLE_GRANT_PERMISSION,
    ROLE_REVOKE_PERMISSION,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GET,
    USER_GRANT_ROLE,
)
from raftkv.wire.watching import UNTIL_CHANGED, UNTIL_EXISTS
from tests.unit.hashes import HASH
from tests.unit.server.replica.access_rig import FAR_MS, Sink
from tests.unit.server.replica.minicluster import Member, MiniCluster
from tests.unit.server.replica.response_sinks import ResponseRecorder


class SecuredCluster:
    """A cluster with ann, who may read and write under a/, and with root."""

    def __init__(self) -> None:
        self.cluster = MiniCluster()
        self.leader = self.cluster.elect()
        self.follower = next(one for one in self.cluster.members.values() if one is not self.leader)
        self.root = self.ann = ANONYMOUS
        self.do(PUT, b"a/1", b"1", 0, 0)
        self.do(PUT, b"b/1", b"1", 0, 0)
        self.do(USER_ADD, "root", HASH, False)
        self.do(USER_GRANT_ROLE, "root", "root")
        self.do(ROLE_ADD, "a")
        self.do(ROLE_GRANT_PERMISSION, "a", READWRITE, b"a/", b"a0")
        self.do(USER_ADD, "ann", HASH, False)
        self.do(USER_GRANT_ROLE, "ann", "a")
        self.do(AUTH_ENABLE)
        revision = self.leader.storage.store.auth.revision
        self.root, self.ann = Caller("root", revision), Caller("ann", revision)

    def write(self, caller: Caller, *command: Any, member: Member | None = None) -> str:
        recorder = ResponseRecorder()
        kind, *rest = command
        group = Group(
            recorder,
            [0],
            [[kind, 0, *rest]],
            size_bytes=100,
            deadline_ms=FAR_MS,
            caller=caller,
        )
        (member or self.leader).service.forward(group)
        self.cluster.settle()
        return outcome(recorder)

    def do(self, *command: Any) -> None:
        """By root; everybody has applied it afterwards."""
        assert self.write(self.root, *command) == "ok"
        self.cluster.pass_time(200)  # a heartbeat tells the followers

    def read(self, caller: Caller, *commands: list[Any], member: Member | None = None) -> list[str]:
        recorder = ResponseRecorder()
        member = member or self.leader
        group = Group(recorder, [0] * len(commands), list(commands), deadline_ms=FAR_MS, caller=caller)
        if commands[0][0] in (KEEP_ALIVE, LEASE_TTL):
            member.service.submit_lease_request(group)
        elif commands[0][1] & SERIALIZABLE:
            member.service.read_now(group)
        else:
            member.service.submit_reads(group)
        self.cluster.settle()
        return (
            [recorder.errors[0].code]
            if recorder.errors
            else [code(answer) for answers in recorder.answers for answer in answers]
        )

    def watch(self, caller: Caller, key: bytes, end: bytes, start: int = 0, member: Member | None = None) -> Sink:
        sink = Sink()
        member = member or self.leader
        member.service.watch_service.open([WATCH_CREATE, key, end, start, 0], sink, 1, FAR_MS, caller)
        self.cluster.settle()
        return sink

    def wait(self, caller: Caller, condition: int, key: bytes) -> list[Answer]:
        answers: list[Answer] = []
        self.leader.service.watch_service.wait(
            [WAIT, condition, True, [key], 99], Waiter(answers.append), FAR_MS, caller
        )
        self.cluster.settle()
        return answers


def code(answer: Answer) -> str:
    return answer[1] if answer[0] else "ok"


def outcome(recorder: ResponseRecorder) -> str:
    if recorder.errors:
        return recorder.errors[0].code
    return code(recorder.answers[0][0])


@pytest.fixture
def secured() -> SecuredCluster:
    return SecuredCluster()


def test_permissions_of_writes_are_checked_in_apply_and_anonymous_writes_are_not_logged(secured: SecuredCluster):
    assert secured.write(secured.ann, PUT, b"a/2", b"", 0, 0) == "ok"
    assert secured.write(secured.ann, PUT, b"b/2", b"", 0, 0) == "permission_denied"
    last_index = secured.leader.raft.log.last_index
    assert secured.write(ANONYMOUS, PUT, b"a/2", b"", 0, 0) == "user_empty"
    assert secured.leader.raft.log.last_index == last_index
    assert secured.write(secured.ann, AUTH_DISABLE) == "permission_denied"


def test_a_forwarded_write_keeps_its_user(secured: SecuredCluster) -> None:
    for caller, key, expected in (
        (secured.ann, b"a/3", "ok"),
        (secured.ann, b"b/3", "permission_denied"),
        (ANONYMOUS, b"a/3", "user_empty"),
    ):
        assert secured.write(caller, PUT, key, b"", 0, 0, member=secured.follower) == expected


def test_only_root_changes_the_membership_also_when_forwarded(secured: SecuredCluster):
    for member in (secured.leader, secured.follower):
        for caller, expected in ((secured.ann, "permission_denied"), (ANONYMOUS, "user_empty")):
            recorder = ResponseRecorder()
            command = [CHANGE_MEMBERS, {"remove": ["n3"]}]
            group = Group(recorder, [0], [command], size_bytes=0, deadline_ms=FAR_MS)
            group.caller = caller
            member.service.forward(group)
            secured.cluster.settle()
            assert outcome(recorder) == expected


@pytest.mark.parametrize("flags", [0, SERIALIZABLE])
@pytest.mark.parametrize("where", ["leader", "follower"])
def test_permissions_of_reads_are_checked_on_the_answering_member(secured: SecuredCluster, where: str, flags: int):
    member: Member = getattr(secured, where)
    commands: list[list[Any]] = [
        [GET, flags, b"a/1"],
        [GET, flags, b"b/1"],
        [RANGE, flags, b"a/", b"a0", *[0] * 8],
        [RANGE, flags, b"\0", b"\0", *[0] * 8],
        [LEASES, flags],
        [USER_GET, flags, "ann"],
        [USER_GET, flags, "root"],
        [AUTH_STATUS, flags],
    ]
    no = "permission_denied"
    assert secured.read(secured.ann, *commands, member=member) == ["ok", no, "ok", no, "ok", "ok", no, no]
    assert secured.read(secured.root, *commands, member=member) == ["ok"] * 8
    assert secured.read(ANONYMOUS, *commands, member=member) == ["user_empty"] * 8


def test_a_range_fails_when_its_permission_is_revoked_half_way(secured: SecuredCluster):
    secured.do(PUT, b"a/long", b"x" * 900_000, 0, 0)
    recorder = ResponseRecorder()
    command = [RANGE, 0, b"a/", b"a0", *[0] * 8]
    group = Group(recorder, [0] * 3, [command] * 3, deadline_ms=FAR_MS, caller=secured.ann)
    recorder.sink_state = SINK_STALLED
    secured.leader.service.submit_reads(group)
    secured.cluster.settle()
    assert recorder.answers == []
    secured.do(ROLE_REVOKE_PERMISSION, "a", b"a/", b"a0")
    recorder.sink_state = SINK_READY
    secured.leader.service.run_queue.schedule()
    secured.cluster.settle()
    assert [code(answer) for answers in recorder.answers for answer in answers] == ["permission_denied"] * 3


def test_a_new_password_ends_the_login_at_once(secured: SecuredCluster) -> None:
    secured.do(USER_CHANGE_PASSWORD, "ann", HASH)
    assert secured.write(secured.ann, PUT, b"a/2", b"", 0, 0) == "auth_old_revision"
    assert secured.read(secured.ann, [GET, 0, b"a/1"]) == ["auth_old_revision"]
    again = Caller("ann", secured.leader.storage.store.auth.revision)
    assert secured.read(again, [GET, 0, b"a/1"]) == ["ok"]


def test_a_password_that_apply_would_drop_does_not_reach_the_log(secured: SecuredCluster) -> None:
    secured.do(USER_ADD, "cert", "", True)
    store = secured.leader.storage.store
    applied_index = store.applied_index
    assert secured.write(secured.root, USER_CHANGE_PASSWORD, "cert", HASH) == "invalid_request"
    assert store.applied_index == applied_index
    assert secured.write(secured.ann, USER_CHANGE_PASSWORD, "cert", HASH) == "permission_denied"
    assert secured.write(secured.root, USER_CHANGE_PASSWORD, "nobody", HASH) == "user_not_found"
    secured.do(AUTH_DISABLE)
    assert secured.write(ANONYMOUS, USER_CHANGE_PASSWORD, "cert", HASH) == "invalid_request"


def test_permissions_of_lease_requests(secured: SecuredCluster):
    assert secured.write(secured.ann, LEASE_GRANT, 7, 60_000) == "ok"
    assert secured.write(secured.ann, PUT, b"a/leased", b"", 7, 0) == "ok"
    questions: list[list[Any]] = [[KEEP_ALIVE, [7]], [LEASE_TTL, WITH_KEYS, 7], [LEASE_TTL, 0, 7]]
    assert secured.read(secured.ann, *questions) == ["ok"] * 3
    secured.do(PUT, b"b/leased", b"", 7, 0)
    assert secured.read(secured.ann, *questions) == ["permission_denied", "permission_denied", "ok"]
    assert secured.read(ANONYMOUS, *questions) == ["user_empty"] * 3


@pytest.mark.slow
def test_a_refused_keep_alive_does_not_delay_expiry(secured: SecuredCluster):
    secured.write(secured.root, LEASE_GRANT, 7, 5_000)
    secured.do(PUT, b"b/leased", b"", 7, 0)
    for _ in range(400):
        recorder = ResponseRecorder()
        secured.leader.service.submit_lease_request(Group(recorder, [0], [[KEEP_ALIVE, [7]]], deadline_ms=FAR_MS))
        secured.cluster.pass_time(25)
    assert 7 not in secured.leader.storage.store.leases


def test_permissions_of_watches_are_checked_at_their_start(secured: SecuredCluster):
    for caller, key, end, expected in (
        (secured.ann, b"a/", b"a0", None),
        (secured.ann, b"", b"\0", "permission_denied"),
        (secured.root, b"", b"\0", None),
        (ANONYMOUS, b"a/", b"a0", "user_empty"),
    ):
        for member in (secured.leader, secured.follower):
            sink = secured.watch(caller, key, end, member=member)
            assert (1 in sink.created) == (expected is None)
            assert [error.code for error in sink.canceled.values()] == ([] if expected is None else [expected])


@pytest.mark.parametrize("start", [0, 2], ids=["live", "from history"])
def test_a_watch_ends_when_its_permission_is_revoked(secured: SecuredCluster, start: int):
    sink = secured.watch(secured.ann, b"a/", b"a0", start)
    secured.do(PUT, b"a/1", b"2", 0, 0)
    heard = sink.keys(1)
    assert heard[-1] == b"a/1"
    secured.do(ROLE_GRANT_PERMISSION, "a", READ, b"c", b"")
    secured.do(PUT, b"a/1", b"3", 0, 0)
    assert len(sink.keys(1)) == len(heard) + 1, "a change that does not matter to it does not end it"
    secured.do(ROLE_REVOKE_PERMISSION, "a", b"a/", b"a0")
    assert not sink.canceled, "nothing to tell it yet"
    secured.do(PUT, b"a/1", b"secret", 0, 0)
    assert len(sink.keys(1)) == len(heard) + 1
    assert sink.canceled[1].code == "permission_denied"
    assert secured.leader.storage.watches.count == 0


def test_watches_from_before_authentication_end_at_the_next_event():
    secured = SecuredCluster()
    secured.do(AUTH_DISABLE)
    sink = secured.watch(ANONYMOUS, b"a/", b"a0")
    secured.do(AUTH_ENABLE)
    secured.root = Caller("root", secured.leader.storage.store.auth.revision)
    secured.do(PUT, b"a/1", b"secret", 0, 0)
    assert sink.canceled[1].code == "user_empty"
    assert sink.keys(1) == []


def test_waits(secured: SecuredCluster) -> None:
    assert [code(answer) for answer in secured.wait(secured.ann, UNTIL_EXISTS, b"b/1")] == ["permission_denied"]
    assert [code(answer) for answer in secured.wait(ANONYMOUS, UNTIL_EXISTS, b"a/1")] == ["user_empty"]
    assert [code(answer) for answer in secured.wait(secured.ann, UNTIL_EXISTS, b"a/1")] == ["ok"]
    answers = secured.wait(secured.ann, UNTIL_EXISTS, b"a/9")
    assert answers == []
    secured.do(USER_DELETE, "ann")
    secured.do(PUT, b"a/9", b"secret", 0, 0)
    assert [code(answer) for answer in answers] == ["permission_denied"]
    assert len(secured.leader.storage.watches.waits) == 0
    assert secured.wait(secured.root, UNTIL_CHANGED, b"a/9") == []


@pytest.mark.slow
def test_members_still_propose_their_own_writes(secured: SecuredCluster):
    """Members' own writes need no login: proposals of the lessor and the member's record."""
    secured.write(secured.root, LEASE_GRANT, 7, 3_000)
    secured.do(PUT, b"a/leased", b"", 7, 0)
    for _ in range(400):
        secured.cluster.pass_time(25)
    assert 7 not in secured.leader.storage.store.leases
    assert secured.read(secured.root, [GET, 0, b"a/leased"]) == ["ok"]
    assert isinstance(secured.leader.storage.store.read([GET, 0, b"a/leased"])[2], type(None))


def test_permissions_are_the_same_after_a_failover(secured: SecuredCluster):
    secured.cluster.cut = {secured.leader.node_id}
    successor = secured.cluster.elect()
    assert successor is not secured.leader
    assert secured.write(secured.ann, PUT, b"b/2", b"", 0, 0, member=successor) == "permission_denied"
    assert secured.write(secured.ann, PUT, b"a/2", b"", 0, 0, member=successor) == "ok"
    assert secured.write(ANONYMOUS, PUT, b"a/2", b"", 0, 0, member=successor) == "user_empty"
