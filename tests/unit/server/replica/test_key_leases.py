"""Puts with a TTL on members in memory: the leader's limit and cleanup, and delays and errors between the commands."""

from functools import partial

import pytest

from raftkv.client.blocking.key_writes import put_key
from raftkv.errors import OutcomeUnknown, TooManyLeases
from raftkv.wire import builders, users
from raftkv.wire.commands import LEASE_GRANT, OK, TXN, error_of
from raftkv.wire.identity import ANONYMOUS
from tests.unit.server.replica.teams import ANN, Teams


def submit(teams, caller, command):
    (answer,) = teams.write(caller, command)
    if answer[0] != OK:
        raise error_of(answer)
    return answer


def exists(teams):
    return teams.store.read(builders.get(b"a/k"))[2] is not None


@pytest.mark.parametrize(("limit", "count"), [("leases_max", 10), ("share", 8), ("quota", 3)])
def test_half_of_each_limit_is_left_for_locks(limit, count):
    teams = Teams(has_users=limit != "leases_max", leases_max=20)
    if limit == "quota":
        teams.set_quota("a", leases=6)
    send = partial(submit, teams, ANONYMOUS if limit == "leases_max" else ANN)
    for number in range(count):
        put_key(send, b"a/%d" % number, b"", ttl=3600)
    with pytest.raises(TooManyLeases, match=f"{limit}.*kept for locks"):
        put_key(send, b"a/k", b"", ttl=3600)
    assert send(builders.lease_grant(10_000))[0] == OK


@pytest.mark.parametrize("then", [builders.delete(b"a/k"), builders.put(b"a/k", b"")])
def test_a_user_who_may_only_write_leaves_no_leases(then):
    teams = Teams(size=3)
    teams.do([users.ROLE_GRANT_PERMISSION, 0, "a", users.WRITE, b"a/", b"a0"])
    send = partial(submit, teams, ANN)
    for _ in range(3):
        assert put_key(send, b"a/k", b"", ttl=3600).found_revision == 0
        assert len(teams.store.leases) == 1
    send(then)
    assert not teams.store.leases


@pytest.mark.parametrize("delay_ms", [2000, 4000])
def test_the_ttl_of_a_delayed_write_counts_from_the_write(delay_ms):
    teams, delays_ms = Teams(), [delay_ms]

    def send(command):
        if command[0] == TXN and delays_ms:
            teams.cluster.pass_time(delays_ms.pop())
        return submit(teams, ANN, command)

    put_key(send, b"a/k", b"", ttl=3)
    teams.cluster.pass_time(2900)
    assert exists(teams)
    teams.cluster.pass_time(600)
    assert not exists(teams)


@pytest.mark.parametrize("unanswered", [LEASE_GRANT, TXN])
def test_an_error_says_whether_the_key_may_have_been_written(unanswered):
    teams = Teams()

    def send(command):
        answer = submit(teams, ANN, command)
        if command[0] == unanswered:
            raise OutcomeUnknown()
        return answer

    with pytest.raises(OutcomeUnknown) as raised:
        put_key(send, b"a/k", b"", ttl=30)
    assert raised.value.may_have_happened == exists(teams) == (unanswered == TXN)
