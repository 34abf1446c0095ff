"""Clients with a user: each connection logs in, again when the login is no longer valid, and passwords go to no other
server.
"""

import asyncio
from typing import Any

import pytest

import raftkv
from raftkv.client.sansio import protocol
from raftkv.client.sansio.protocol import ClientProtocol
from raftkv.errors import AuthFailed, ClusterMismatch, ConfigError, Unreachable, UserEmpty
from raftkv.wire.commands import PUT
from raftkv.wire.passwords import verify_password
from raftkv.wire.protocol import AUTHENTICATE, HELLO, WATCH_CREATE
from raftkv.wire.users import (
    READWRITE,
    ROLE_GRANT_PERMISSION,
    ROLE_REVOKE_PERMISSION,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_GRANT_ROLE,
)
from tests.support.fakeserver import FakeCluster
from tests.support.waiting import eventually

ANN = {"user": "ann", "password": "secret"}


@pytest.fixture
def guarded(fake_cluster):
    fake_cluster.passwords = {"ann": "secret"}
    return fake_cluster


def logins(cluster: FakeCluster) -> int:
    return sum(command[0] == AUTHENTICATE for member in cluster.members for command in member.log)


async def test_a_connection_logs_in_once(guarded, open_client):
    kv = open_client(guarded.endpoints, **ANN)
    for number in range(5):
        await kv.put("k", str(number))
        assert await kv.get("k") == b"%d" % number
    assert logins(guarded) == guarded.members[0].connections_seen == 1


async def test_a_client_without_a_user_gets_an_error(guarded, open_client):
    kv = open_client(guarded.endpoints)
    for call in (kv.get("k"), kv.put("k", "v")):
        with pytest.raises(UserEmpty) as raised:
            await call
        assert raised.value.may_have_happened is False


async def test_a_wrong_password_ends_the_call_at_once(guarded, open_client):
    kv = open_client(guarded.endpoints, user="ann", password="wrong", timeout=60.0)
    for call in (kv.put("k", "v"), kv.get("k")):
        with pytest.raises(AuthFailed) as raised:
            await call
        assert raised.value.may_have_happened is False
    rows = await kv.status()
    assert {row["role"] for row in rows} == {"unreachable"}
    assert all("wrong password" in str(row["errors"]) for row in rows)
    assert guarded.store.revision == 1


async def test_a_user_is_accepted_without_authentication(fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, **ANN)
    await kv.put("k", "v")
    assert await kv.get("k") == b"v"


async def test_an_invalid_login_is_repeated(guarded, open_client):
    kv = open_client(guarded.endpoints, **ANN)
    await kv.increment("n")
    guarded.auth_revision += 1
    assert await kv.increment("n") == 2, "under its session, and once"
    guarded.auth_revision += 1
    assert await kv.get("n") == b"2"
    assert logins(guarded) == 3


async def test_authentication_enabled_while_a_client_runs(fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints, **ANN)
    await kv.increment("n")
    fake_cluster.passwords = {"ann": "secret"}
    assert await kv.increment("n") == 2
    fake_cluster.passwords = {"ann": "newer"}
    fake_cluster.auth_revision += 1
    with pytest.raises(AuthFailed):
        await kv.increment("n")
    fake_cluster.passwords = None
    assert await kv.increment("n") == 3


async def test_many_calls_at_once_log_in_once(guarded):
    async with raftkv.connect(guarded.endpoints, **ANN) as kv:
        await kv.put("k", "v")
        guarded.auth_revision += 1
        await asyncio.gather(*(kv.increment("n") for _ in range(50)))
        assert await kv.get("n") == b"50"
    assert logins(guarded) == 2


async def test_idle_connections_with_old_logins_are_closed_together(guarded):
    with raftkv.Client(guarded.endpoints, connections_max=8, **ANN) as kv:
        await asyncio.gather(*(asyncio.to_thread(kv.increment, "n") for _ in range(32)))
        guarded.auth_revision += 1
        await asyncio.to_thread(kv.increment, "n")
        assert kv.get("n") == b"33"


async def test_a_login_may_take_longer_than_a_greeting(guarded, open_client, monkeypatch):
    """Verifying passwords takes long. A member that does not send a greeting is still left early."""
    guarded.members[0].holds_logins = True
    kv = open_client(guarded.endpoints, timeout=30.0, attempt_timeout=0.2, **ANN)
    call = asyncio.create_task(kv.get("k"))
    await eventually(lambda: logins(guarded) == 1)
    connection = guarded.members[0].connections[0]

    def answer_late() -> None:
        guarded.members[0].holds_logins = False
        connection._log_in(2, "ann", "secret")

    await asyncio.sleep(0)
    guarded.call(answer_late)
    assert await call is None
    assert logins(guarded) == 1


@pytest.mark.slow
async def test_a_member_that_does_not_answer_the_login_is_left(guarded, open_client, monkeypatch):
    for module in ("raftkv.client.aio.connection", "raftkv.client.threads.connection"):
        monkeypatch.setattr(f"{module}.LOGIN_TIMEOUT_S", 0.2)
    guarded.members[0].holds_logins = True
    kv = open_client(guarded.endpoints, timeout=20.0, attempt_timeout=0.2, **ANN)
    assert await kv.get("k") is None
    assert guarded.members[1].requests + guarded.members[2].requests


async def test_the_password_is_not_sent_to_another_cluster(guarded, open_client):
    kv = open_client(guarded.endpoints, cluster_name="other", timeout=2.0, **ANN)
    with pytest.raises(ClusterMismatch):
        await kv.get("k")
    assert all(command[0] == HELLO for member in guarded.members for command in member.log)


async def test_the_password_is_not_sent_to_another_cluster_at_an_advertised_address(guarded, open_client):
    own, other, _ = guarded.members
    other.cluster_id = 78
    rows = await open_client(own.address, timeout=30, attempt_timeout=30, **ANN).status()
    assert ["other_cluster"] in [row["causes"] for row in rows]
    assert {command[0] for command in other.log} <= {HELLO}


async def test_watches_log_in_again_and_continue(guarded, open_client):
    kv = open_client(guarded.endpoints, **ANN)
    async with kv.watch("k") as watch:
        await watch.started()
        assert guarded.members[0].watches
        guarded.auth_revision += 1
        reading = asyncio.create_task(watch.__anext__())
        guarded.members[0].hang_up()
        await eventually(
            lambda: sum(command[0] == WATCH_CREATE for member in guarded.members for command in member.log) >= 2
        )
    await asyncio.gather(reading, return_exceptions=True)
    assert logins(guarded) >= 2


@pytest.mark.parametrize(("login", "error"), [({**ANN, "password": "wrong"}, AuthFailed), ({}, UserEmpty)])
async def test_a_watch_without_a_login_ends(guarded, open_client, login, error):
    with pytest.raises(error):
        async with open_client(guarded.endpoints, timeout=20.0, **login).watch("k") as watch:
            await watch.started()


@pytest.mark.parametrize("options", [{"user": ""}, {"password": "x"}])
def test_an_empty_user_name_is_refused(options):
    with pytest.raises(ConfigError):
        raftkv.Client("a:1", **options)


def test_the_order_is_greeting_login_calls():
    wire = ClientProtocol(cluster_name=None, session=None, client_name="t", login=("ann", "secret"))
    assert b"secret" not in wire.greeting(1.0)
    hello = {"protocol": 1, "member_id": 1, "cluster_name": "prod"}
    assert wire.receive(wire.pack([1, [0, hello]])) == []
    assert wire.handshake is None
    assert b"secret" in wire.take_reply()
    assert wire.take_reply() == b""
    assert wire.receive(wire.pack([protocol.LOGIN_ID, [0, 7]])) == []
    assert wire.handshake is not None
    assert wire.request([PUT], 1.0)[0] > protocol.LOGIN_ID


@pytest.mark.parametrize("answer", [[5, [0, 7]], [2, [1, "auth_failed", False, "no", {}]], [2, [9]]])
def test_a_refused_or_malformed_login_answer_ends_the_connection(answer):
    wire = ClientProtocol(cluster_name=None, session=None, client_name="t", login=("ann", "secret"))
    wire.receive(wire.pack([1, [0, {"protocol": 1, "member_id": 1}]]))
    assert wire.receive(wire.pack(answer) + wire.pack([3, [0, 1]])) == []
    assert wire.handshake is None
    assert wire.broken is not None
    assert not isinstance(wire.broken, Unreachable)


@pytest.mark.slow
async def test_the_verbs_of_users_and_roles(fake_cluster, open_client):
    kv = open_client(fake_cluster.endpoints)
    sent: list[list[Any]] = []
    fake_cluster.store.write = lambda command, *_: (sent.append(command), [0, 1])[1]
    await kv.user_add("ann", "secret")
    await kv.user_add("cert", None)
    await kv.user_change_password("ann", "newer")
    await kv.user_grant_role("ann", "jobs")
    await kv.role_grant_permission("jobs", "readwrite", prefix="jobs/")
    await kv.role_grant_permission("jobs", "read", "k")
    await kv.role_revoke_permission("jobs", "a", "b")
    assert [command[0] for command in sent[:3]] == [USER_ADD, USER_ADD, USER_CHANGE_PASSWORD]
    assert verify_password("secret", sent[0][3])
    assert sent[1][2:] == ["cert", "", True]
    assert verify_password("newer", sent[2][3])
    assert [[command[0], *command[2:]] for command in sent[3:]] == [
        [USER_GRANT_ROLE, "ann", "jobs"],
        [ROLE_GRANT_PERMISSION, "jobs", READWRITE, b"jobs/", b"jobs0"],
        [ROLE_GRANT_PERMISSION, "jobs", 0, b"k", b""],
        [ROLE_REVOKE_PERMISSION, "jobs", b"a", b"b"],
    ]
