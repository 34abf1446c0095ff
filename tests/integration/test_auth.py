"""Authentication on real members: who gets in, what becomes of logins when a leader dies, and that no path leads past
it.
"""

import os
import re
from typing import Any

import pytest

from raftkv.errors import InsecurePeers, InvalidRequest, RaftKVError, UserEmpty
from raftkv.wire import commands, protocol, users
from raftkv.wire.passwords import hash_password
from raftkv_jepsen.machines.cluster import Cluster
from raftkv_jepsen.machines.native import ConnectionEnded, NativeConnection
from tests.support.processes.users import ANN, REQUESTS, ROOT, all_operations
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


NOT_IN_THE_NATIVE_PROTOCOL = {"ALARM", "DOWNGRADE"}  # of the API of etcd, as commands like any other


def code_of(connection: NativeConnection, command: list[Any]) -> str:
    outcome = connection.outcome(command, timeout_s=20)
    return outcome.code if isinstance(outcome, RaftKVError) else "ok"


def test_no_path_leads_past_the_login(guarded: Cluster) -> None:
    """Everything that the native protocol takes, on the leader and on a follower, directly and forwarded."""
    named = {number: name for name, number in vars(commands).items() if name in NOT_IN_THE_NATIVE_PROTOCOL}
    missing = all_operations() - set(REQUESTS) - set(named)
    assert not missing, f"operations {sorted(missing)} are not tried here"
    leader = guarded.leader()
    with leader.connect() as connection:
        before = connection.dump(serializable=False)
    for node in (leader, guarded.followers()[0]):
        with node.connect(login=None) as connection:
            for command in REQUESTS.values():
                answers = {code_of(connection, command)}
                if command[0] in {*commands.CLIENT_WRITES, protocol.MOVE_LEADER, protocol.CHANGE_MEMBERS}:
                    answers.add(code_of(connection, [protocol.FORWARD, None, False, 0, command]))
                assert answers <= {"user_empty", "not_leader"}, command
                assert "user_empty" in answers or node is not leader, command
            assert code_of(connection, [protocol.PING]) == "ok"
            stale = [commands.RANGE, commands.SERIALIZABLE, b"\0", b"\0", *[0] * 8]
            assert code_of(connection, stale) == "user_empty"
    with leader.connect() as connection:
        assert connection.dump(serializable=False) == before
    assert all(node.running for node in guarded.nodes)


def test_a_user_has_what_it_was_granted_and_no_more(guarded: Cluster) -> None:
    leader, follower = guarded.leader(), guarded.followers()[0]
    with leader.connect(login=ANN) as connection:
        assert connection.get(b"a/1") == b"1"
        assert connection.put(b"a/2", b"2")
        for command in ([commands.GET, 0, b"b/1"], [commands.PUT, 0, b"b/1", b"", 0, 0], REQUESTS[users.USER_ADD]):
            assert code_of(connection, command) == "permission_denied"
    with follower.connect(login=ANN) as connection:
        assert connection.get(b"a/2") == b"2"
        forwarded = [protocol.FORWARD, None, False, 0, [commands.PUT, 0, b"b/1", b"", 0, 0]]
        assert code_of(connection, forwarded) == "permission_denied"
        forwarded[4] = [commands.PUT, 0, b"a/3", b"3", 0, 0]
        assert code_of(connection, forwarded) == "ok"
        assert connection.get(b"a/3") == b"3"


def test_wrong_passwords_and_malformed_logins(guarded: Cluster) -> None:
    leader = guarded.leader()

    def refused():
        return float(re.search(r'raftkv_logins_total{outcome="refused"} (\S+)', leader.http_get("/metrics")[1])[1])

    before = refused()
    for login in (("ann", "wrong"), ("eve", "secret"), ("", "")):
        with pytest.raises(RaftKVError) as caught:
            leader.connect(login=login)
        assert caught.value.code == "auth_failed"
    assert refused() - before == 3
    with leader.connect() as connection, pytest.raises(ConnectionEnded):
        connection.call([protocol.AUTHENTICATE, "ann"])


def test_logins_outlive_a_leader_and_a_restart(guarded: Cluster) -> None:
    leader = guarded.leader()
    survivor = guarded.others(leader)[0]
    with survivor.connect(login=ANN) as connection:
        leader.kill()
        successor = guarded.leader(guarded.others(leader))
        command = [commands.PUT, 0, b"a/9", b"9", 0, 0]
        forwarded = [protocol.FORWARD, None, False, 0, command]
        wait_until(lambda: code_of(connection, forwarded) == "ok", "the new leader to take it")
        assert (
            code_of(connection, [protocol.FORWARD, None, False, 0, REQUESTS[users.USER_DELETE]]) == "permission_denied"
        )
    with successor.connect(login=None) as connection:
        assert code_of(connection, command) == "user_empty"
    leader.start()
    guarded.wait_ready()
    with leader.connect(login=ANN) as connection:
        assert connection.get(b"a/9") == b"9"
        assert code_of(connection, [commands.GET, 0, b"b/1"]) == "permission_denied"


def test_a_session_goes_on_after_the_next_login(guarded: Cluster) -> None:
    leader, session = guarded.leader(), os.urandom(16)
    write = [commands.INCREMENT, 1, b"a/n", 1]
    with leader.connect() as root:
        root.call([users.USER_ADD, 0, "bea", hash_password("older"), False])
        root.call([users.USER_GRANT_ROLE, 0, "bea", "a"])
    with leader.connect(login=("bea", "older"), session=session) as connection, leader.connect() as root:
        connection.acknowledge(1, register=True)
        first = connection.call(write)
        root.call([users.USER_CHANGE_PASSWORD, 0, "bea", hash_password("newer")])
        assert code_of(connection, [commands.INCREMENT, 2, b"a/n", 1]) == "auth_old_revision"
        assert code_of(connection, [commands.GET, 0, b"a/n"]) == "auth_old_revision"
        connection.call([protocol.AUTHENTICATE, "bea", "newer"])
        assert connection.call(write) == first
        assert connection.call([commands.INCREMENT, 2, b"a/n", 1])[2] == 2
    with leader.connect(login=ROOT, session=session) as connection:
        connection.acknowledge(1, register=False)
        assert isinstance(connection.outcome(write), InvalidRequest), "the session of another user"


def test_a_member_joins_with_a_login(guarded: Cluster) -> None:
    joining = guarded.add_node(
        "n4", join=guarded.leader().client_endpoint, environment={"RAFTKV_JOIN_USER": ":".join(ROOT)}
    )
    joining.start()
    joining.login = ANN
    joining.wait_ready()
    with joining.connect() as connection:
        assert connection.get(b"a/1") == b"1"
        assert code_of(connection, [commands.GET, 0, b"b/1"]) == "permission_denied"


def test_authentication_is_not_enabled_over_insecure_peers(real_cluster: Cluster) -> None:
    with real_cluster.leader().connect() as connection:
        connection.call([users.USER_ADD, 0, "root", hash_password("x"), False])
        connection.call([users.USER_GRANT_ROLE, 0, "root", "root"])
        assert isinstance(connection.outcome([users.AUTH_ENABLE, 0]), InsecurePeers)
        assert isinstance(connection.outcome([protocol.FORWARD, None, False, 0, [users.AUTH_ENABLE, 0]]), InsecurePeers)
        assert not isinstance(connection.outcome([commands.GET, 0, b"k"]), UserEmpty)
