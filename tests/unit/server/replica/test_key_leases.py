"""Puts with a TTL on members in memory: the leader's limit and cleanup, and delays and errors between the commands."""

from functools import partial

import pytest

from raftkv.api.blocking.key_writes import put_key, revision_is
from raftkv.common.limits import Limits
from raftkv.errors import InvalidRequest, OutcomeUnknown, TooManyLeases, Unsupported
from raftkv.wire import builders, users
from raftkv.wire.commands import LEASE_GRANT, LEASED_TXN, OK, PUT, TXN, error_of
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.key_leases import key_lease_id
from raftkv.wire.validate import validate
from tests.unit.server.replica.teams import AMY, ANN, BOB, Teams


def submit(teams, caller, command):
    (answer,) = teams.write(caller, command)
    if answer[0] != OK:
        raise error_of(answer)
    return answer


def as_older_member(command):
    if command[0] == LEASED_TXN:
        raise Unsupported()


def leased(key=b"a/k", sequence=0, conditions=(), ttl_ms=3000):
    put = [PUT, 0, key, b"", key_lease_id(key, b"abc"), 0]
    return [LEASED_TXN, sequence, ttl_ms, builders.txn(conditions, [put])]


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
    assert put_key(send, b"a/0", b"new", ttl=3600).succeeded
    assert put_key(send, b"a/0", None, ttl=3600).succeeded
    assert not put_key(send, b"a/0", b"", [revision_is(b"a/0", 0)], ttl=3600).succeeded
    assert not put_key(send, b"a/k", None, ttl=3600).succeeded
    assert len(teams.store.leases) == count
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
        as_older_member(command)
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
        as_older_member(command)
        answer = submit(teams, ANN, command)
        if command[0] == unanswered:
            raise OutcomeUnknown()
        return answer

    with pytest.raises(OutcomeUnknown) as raised:
        put_key(send, b"a/k", b"", ttl=30)
    assert raised.value.may_have_happened == exists(teams) == (unanswered == TXN)


def test_a_put_is_one_request_also_through_a_follower():
    teams, sent = Teams(size=3), []

    def send(command):
        sent.append(command[0])
        return teams.write(ANN, command, member=teams.cluster.followers()[0])[0]

    for value in b"1", b"2", None:
        assert put_key(send, b"a/k", value, ttl=30).succeeded
    assert sent == [LEASED_TXN] * 3
    assert teams.store.read(builders.get(b"a/k"))[2][5] == b"2"
    assert len(teams.store.leases) == 1


def test_a_replacement_is_free_only_for_the_role_that_has_the_former_lease():
    teams = Teams()
    teams.permit("b", b"a/", b"a0")
    for role, caller in ("a", ANN), ("b", BOB):
        teams.set_quota(role, leases=2)
        assert teams.write(caller, leased(role.encode() + b"/k")).codes == ["ok"]
    assert teams.write(BOB, leased()).codes == ["too_many_leases"]
    assert teams.write(AMY, leased(), leased(b"a/new")).codes == ["ok", "too_many_leases"]


def test_refused_writes_leave_no_lease_and_do_not_affect_their_neighbours():
    teams = Teams()
    teams.set_quota("a", bytes=1000)
    stale = builders.leased_txn(3000, builders.guarded([(b"a/lock", 5)], leased()[3]))
    commands = leased(b"b/k"), builders.put(b"a/p", b""), stale, leased(b"a/" + b"k" * 1000)
    assert teams.write(ANN, *commands).codes == ["permission_denied", "ok", "fencing_token_stale", "no_space"]
    assert not teams.store.leases


def test_repetitions_write_once_and_do_not_move_the_expiry():
    teams, session = Teams(size=3), {"session": b"s" * 16, "register": True}
    first = teams.send(ANN, leased(sequence=1), **session)
    assert teams.write(ANN, leased(sequence=1), **session) == first
    for pause_ms, count in (2900, 1), (600, 0):
        teams.cluster.pass_time(pause_ms)
        assert teams.write(ANN, leased(sequence=1), **session) == first
        assert len(teams.store.leases) == exists(teams) == count


def test_a_grant_waits_with_its_deferred_write():
    teams, has_room = Teams(), []
    teams.write(ANN, builders.put(b"a/k", b"v" * 100_000))
    teams.leader.service.hold_back_large_answers(lambda: bool(has_room))
    large = leased()
    large[3][3].insert(0, builders.range_(b"a/k"))
    answers = teams.write(ANN, leased(b"a/first"), large, leased(b"b/k"))
    assert (answers.codes, len(teams.store.leases)) == (["ok"], 1)
    teams.cluster.pass_time(4000)
    has_room.append(True)
    teams.cluster.pass_time(2900)
    assert answers.codes == ["ok", "ok", "permission_denied"]
    assert exists(teams)


def test_a_put_that_draws_the_id_of_the_former_lease_gets_its_own_ttl():
    teams = Teams()
    teams.write(ANN, leased(), leased(ttl_ms=9000))
    teams.cluster.pass_time(8000)
    assert exists(teams)


@pytest.mark.parametrize(
    "inner",
    [
        None,
        builders.put(b"k", b""),
        builders.guarded([(b"g", 1)], builders.put(b"k", b"")),
        builders.txn([], [builders.put(b"k", b"")]),
        builders.txn([], [], leased()[3][3]),
        builders.txn([], [leased()[3]]),
        builders.txn([], [*leased()[3][3], builders.delete(b"other")]),
    ],
)
def test_only_a_transaction_with_one_leased_put_is_valid(inner):
    with pytest.raises(InvalidRequest):
        validate(builders.leased_txn(1000, inner), Limits())
