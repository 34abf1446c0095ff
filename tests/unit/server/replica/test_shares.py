"""Quotas of roles, shares of limits and the reserve of leases, on members in memory."""

import random

import pytest

from raftkv.server.replica import shares
from raftkv.server.replica.groups import Group
from raftkv.server.replica.reads import TURN_KEYS_MAX, TXN_KEYS
from raftkv.server.replica.watch_service import Waiter
from raftkv.server.replica.write_pace import FIRST_WRITES_MAX
from raftkv.server.store import quotas
from raftkv.server.store.keyspace.keyspace import LEASES
from raftkv.server.store.steps import TXNS_PER_STEP
from raftkv.server.store.store import Store
from raftkv.wire import builders, users
from raftkv.wire.commands import (
    APPEND,
    DELETE_RANGE,
    GUARDED,
    INCREMENT,
    LEASE_GRANT,
    LEASE_REVOKE,
    LIMITS_SET,
    PUT,
    READ_TXN,
    RESERVED,
    TAKE,
    TXN,
    Command,
    error_of,
)
from raftkv.wire.identity import ANONYMOUS, Caller
from raftkv.wire.pools import POOL_CONFIGURE, POOL_QUEUE, POOL_RELEASE, POOL_REQUEST, POOL_SET
from raftkv.wire.protocol import WAIT, WATCH_CREATE
from raftkv.wire.versions import FIRST_FORMAT, TEAMS_FORMAT
from raftkv.wire.watching import UNTIL_EXISTS
from tests.support.cases import first_quick
from tests.unit.server.replica.access_rig import FAR_MS, Sink
from tests.unit.server.replica.teams import AMY, ANN, BOB, EVE, ROOT, Answers, Teams

LONG = [LEASE_GRANT, 0, 0, 3_600_000]
SHORT = [LEASE_GRANT, 0, 0, 10_000]


def quotas_of(store: Store, role: str) -> dict[str, list[int | None]]:
    return dict(*store.read([users.ROLE_GET, 0, role])[3:])


def put(key: bytes, value_bytes: int, lease: int = 0) -> Command:
    return [PUT, 0, key, b"x" * value_bytes, lease, 0]


def delete(key: bytes, end: bytes = b"") -> Command:
    return [DELETE_RANGE, 0, key, end, 0]


def txn(*operations: Command) -> Command:
    return [TXN, 0, [], list(operations), []]


def asks(teams: Teams, pool: str, tenant: str, count: int, first: int = 0) -> list[Command]:
    if pool not in teams.store.pools.pools:
        teams.do([POOL_SET, 0, pool, 1, {"capacity": {"gpu": 1}}])
    commands = []
    for number in range(first, first + count):
        lease = teams.write(ROOT, LONG)[0][2]
        options = {"tenant": tenant} if tenant else {}
        commands.append([POOL_REQUEST, 0, f"{pool}-{tenant}-{number}", lease, {pool: {"gpu": 1}}, options])
    return commands


def test_a_quota_is_set_changed_and_removed_alone():
    teams = Teams()
    teams.set_quota("a", leases=None)
    assert teams.store.cluster.format == FIRST_FORMAT
    teams.set_quota("a", bytes=100, leases=2)
    teams.set_quota("a", pool_requests=3, leases=None)
    assert teams.store.cluster.format == TEAMS_FORMAT
    assert quotas_of(teams.reopened(), "a") == {"bytes": [100, 0], "pool_requests": [3, 0]}
    teams.do([users.ROLE_DELETE, 0, "a"], [users.ROLE_ADD, 0, "a"])
    assert quotas_of(teams.store, "a") == quotas_of(teams.reopened(), "a") == {}
    wrong = [("root", {"leases": 1}), ("c", {"leases": 1}), ("a", {}), ("a", {"keys": 1}), ("a", {"leases": -1})]
    codes = teams.write(ROOT, *([users.ROLE_SET_QUOTA, 0, *one] for one in wrong)).codes
    assert codes == ["invalid_auth_management", "role_not_found", *["invalid_request"] * 3]


def test_at_the_quota_of_bytes_only_growth_is_refused_and_only_for_that_role():
    teams = Teams(size=3)
    teams.do(put(b"a/1", 47), put(b"a/2", 47))
    teams.set_quota("a", bytes=624)
    growing = [
        put(b"a/3", 0),
        put(b"a/1", 48),
        [APPEND, 0, b"a/1", b"x"],
        [INCREMENT, 0, b"a/n", 1],
        [GUARDED, 0, [[b"a/1", 2]], put(b"a/3", 0)],
        [TXN, 0, [], [], [txn(put(b"a/3", 0))]],
        txn(delete(b"a/1"), delete(b"a/1"), put(b"a/3", 48)),
    ]
    others = [put(b"a/1", 47), txn(delete(b"a/1"), put(b"a/3", 47)), [TAKE, 0, [], b"a/3", 1, b"a/4"], put(b"a/2", 7)]
    answers = teams.write(ANN, *growing, *others, member=teams.cluster.followers()[0])
    assert answers.codes == ["no_space"] * len(growing) + ["ok"] * len(others)
    error = error_of(answers[0])
    assert error.message.startswith("role 'a' uses 624 of its quota of 624 bytes")
    assert error.details == {"role": "a", "quota": "bytes", "limit": 624, "used": 624}
    assert teams.granted(BOB, [put(b"b/1", 1000)]) == teams.granted(ROOT, [put(b"a/root", 1000)]) == 1
    teams.do([users.USER_GRANT_ROLE, 0, "ann", "b"])
    assert teams.write(ANN, put(b"b/2", 1), put(b"a/5", 1), delete(b"a/", b"a0")).codes == ["ok", "no_space", "ok"]
    assert teams.granted(ANN, [put(b"a/5", 359)]) == 1


def test_writes_in_progress_count_and_work_ends_from_a_bounded_reserve(monkeypatch):
    monkeypatch.setitem(shares.RESERVE_MIN, "bytes", 1)
    teams = Teams()
    teams.set_quota("a", bytes=10_000)
    burst = [teams.send(caller, put(b"a/%02d" % number, 732)) for number, caller in enumerate([ANN, AMY] * 10)]
    teams.cluster.settle()
    assert [answers.codes[0] for answers in burst] == ["ok"] * 10 + ["no_space"] * 10
    assert teams.granted(ANN, [[RESERVED, 0, txn(put(b"a/r%d" % number, 232))] for number in range(5)]) == 2


@pytest.mark.parametrize("command", [put(b"a/1", 1), [APPEND, 0, b"a/1", b"x"], [INCREMENT, 0, b"a/1", 1]])
def test_a_tiny_key_is_charged_its_overhead(command):
    teams = Teams()
    teams.set_quota("a", bytes=265)
    assert teams.write(ANN, command).codes == ["no_space"]
    teams.set_quota("a", bytes=266)
    assert teams.write(ANN, command).codes == ["ok"]
    assert quotas_of(teams.store, "a") == {"bytes": [266, 266]}


def test_root_has_no_share_of_sessions_and_writes_without_a_sequence_need_none():
    teams = Teams(sessions_max=10)

    def in_session(caller: Caller, number: int, command: Command) -> Answers:
        return teams.write(caller, command, session=bytes([number]) * 16, register=True)

    write = [PUT, 1, b"a/1", b"", 0, 0]
    assert [in_session(ROOT, n, write).codes[0] for n in range(11)] == ["ok"] * 10 + ["too_many_sessions"]
    assert "session_ttl_ms" in error_of(in_session(ANN, 20, write)[0]).message
    lease = teams.write(ANN, LONG)[0][2]
    assert in_session(ANN, 21, [LEASE_REVOKE, 0, lease]).codes == ["ok"]
    assert in_session(ROOT, 22, [LIMITS_SET, 0, {"sessions_max": 20}]).codes == ["ok"]
    assert in_session(ROOT, 23, write).codes == ["ok"]


def test_a_retry_gets_its_first_answer_at_the_quota():
    teams = Teams()
    teams.set_quota("a", leases=1)
    first, again = (teams.write(ANN, [LEASE_GRANT, 1, 0, 9000], session=b"s" * 16, register=True) for _ in range(2))
    assert first.codes == ["ok"]
    assert again == first


@pytest.mark.plain_build
@pytest.mark.parametrize("seed", range(3))
def test_existing_keys_are_counted_in_steps_while_they_change(monkeypatch, seed):
    monkeypatch.setattr(quotas, "KEYS_PER_STEP", 4)
    chance, teams = random.Random(seed), Teams()
    keys = [b"%s/%d" % (prefix, number) for prefix in (b"a", b"b", b"c") for number in range(60)]
    teams.do(*(put(key, 5) for key in keys))
    teams.leader.storage.commit()
    monkeypatch.setattr(teams.leader.service, "_count_quota_use", lambda: None)
    teams.permit("a", b"b/3", b"\0")
    teams.set_quota("a", bytes=10**6)
    teams.set_quota("b", bytes=10**6)
    assert quotas_of(teams.store, "a") == {"bytes": [10**6, None]}
    while teams.store.quota_use.uncounted:
        lease = teams.write(ROOT, LONG)[0][2]
        one, two, three, four, five = chance.sample(keys, 5)
        teams.do(put(one, chance.randrange(20)), put(two, 1), delete(three, three + b"2"), put(four, 3, lease))
        teams.do([APPEND, 0, five, b"xy"], [LEASE_REVOKE, 0, lease])
        teams.store.quota_use.step()
    sizes = {key: 256 + 3 * len(key) + len(kv[5]) for key in keys if (kv := teams.store.read(builders.get(key))[2])}
    assert quotas_of(teams.store, "a")["bytes"][1] == sum(sizes[key] for key in sizes if not b"b/" <= key < b"b/3")
    assert quotas_of(teams.store, "b")["bytes"][1] == sum(sizes[key] for key in sizes if key.startswith(b"b/"))


def test_every_member_counts_by_itself(monkeypatch):
    monkeypatch.setattr(quotas, "KEYS_PER_STEP", 4)
    teams = Teams(size=3)
    teams.do(*(put(b"a/%02d" % number, 6) for number in range(100)))
    teams.set_quota("a", bytes=10)
    teams.cluster.pass_time(300)
    for member in teams.cluster.members.values():
        assert quotas_of(member.storage.store, "a") == {"bytes": [10, 27_400]}


def test_the_users_of_a_role_share_its_leases_and_pool_requests():
    teams = Teams()
    teams.permit("a", b"raftkv.pools/", b"raftkv.pools0")
    teams.set_quota("a", leases=3, pool_requests=2)
    assert teams.granted(ANN, [[LEASE_GRANT, 0, 7, 9000], LONG]) == 2
    assert teams.write(AMY, LONG, LONG, [RESERVED, 0, LONG]).codes == ["ok", "too_many_leases", "ok"]
    assert teams.granted(BOB, [LONG] * 5) == 5
    requests = asks(teams, "p", "", 3)
    answers = teams.write(ANN, *requests)
    assert answers.codes == ["ok", "ok", "too_many_pool_requests"]
    assert teams.granted(ANN, requests[:2]) == 2, "asking again takes nothing"
    assert quotas_of(teams.reopened(), "a") == {"leases": [3, 4], "pool_requests": [2, 2]}
    assert teams.granted(ANN, [[LEASE_REVOKE, 0, 7], [POOL_RELEASE, 0, requests[1][2], 0]]) == 2
    teams.do([users.USER_REVOKE_ROLE, 0, "amy", "a"])
    assert quotas_of(teams.store, "a") == {"leases": [3, 1], "pool_requests": [2, 1]}


def test_a_user_without_a_quota_leaves_leases_and_the_first_format_stays():
    teams = Teams(leases_max=100)
    answers = teams.write(EVE, *[LONG] * 100)
    assert answers.codes.count("ok") == 80
    assert "user 'eve' has 80 leases, which is its share of 100 (leases_max)" in error_of(answers[-1]).message
    assert teams.granted(EVE, [[RESERVED, 0, SHORT]] * 100) == 5
    assert teams.granted(BOB, [LONG] * 5) == 5
    store = teams.reopened()
    assert store.cluster.format == FIRST_FORMAT
    assert not any(b"eve" in record for _, record in store.keyspace.window(LEASES, b"\0", None, 1000, 10**6).items)


def test_without_users_leases_are_reserved():
    teams = Teams(has_users=False, leases_max=100)
    kinds = (LONG, SHORT, [RESERVED, 0, LONG])
    assert [teams.granted(ANONYMOUS, [command] * 100) for command in kinds] == [90, 5, 5]


@pytest.mark.parametrize("tenant", ["sweep", ""])
def test_one_tenant_closes_no_pool(tenant):
    teams = Teams(has_users=False, pool_requests_max=20)
    assert teams.granted(ANONYMOUS, asks(teams, "gpus", tenant, 20)) == 16
    assert teams.granted(ANONYMOUS, asks(teams, "gpus", "other", 1) + asks(teams, "merge", tenant, 1)) == 2


def test_many_tenants_in_one_pool_leave_room_for_other_pools():
    teams = Teams(has_users=False, pool_requests_max=20)
    assert sum(teams.granted(ANONYMOUS, asks(teams, "gpus", f"t{number}", 1)) for number in range(20)) == 19
    assert teams.granted(ANONYMOUS, asks(teams, "merge", "", 1)) == 1


def test_a_program_without_a_tenant_leaves_room_however_many_pools_it_floods():
    teams = Teams(has_users=False, pool_requests_max=50)
    assert [teams.granted(ANONYMOUS, asks(teams, pool, "", 42)) for pool in "abc"] == [40, 5, 1]
    assert teams.granted(ANONYMOUS, asks(teams, "a", "other", 1) + asks(teams, "d", "", 1)) == 2


@pytest.mark.parametrize("tenant", ["a", ""])
def test_the_users_of_one_tenant_leave_room(tenant):
    teams = Teams(pool_requests_max=50)
    for role in "ab":
        teams.permit(role, b"raftkv.pools/u/", b"raftkv.pools/u0")
    teams.do([POOL_CONFIGURE, 0, "p", 1, {"capacity": {"gpu": 1}, "quotas": {"a": {"gpu": 1}}}])
    assert teams.granted(ANN, asks(teams, "p", tenant, 42)) == 40
    answers = teams.write(AMY, *asks(teams, "p", tenant, 9, 50))
    assert answers.codes.count("ok") == 5
    assert "tenant 'a' has 45 pool requests" in error_of(answers[-1]).message
    assert teams.granted(BOB, asks(teams, "p", "b", 1)) == 1


def test_no_share_takes_the_last_session_or_lease():
    teams = Teams(sessions_max=20, leases_max=20)
    for caller in (ANN, AMY, EVE):
        for number in range(20):
            teams.write(caller, put(b"a/1", 1), session=caller.user.encode() + bytes([number]) * 13, register=True)
    for caller in (ANN, AMY):
        teams.write(caller, *[[RESERVED, 0, SHORT]] * 20)
    assert teams.write(BOB, [RESERVED, 0, SHORT], session=b"b" * 16, register=True).codes == ["ok"]


def test_listings_of_pools_are_answered_one_in_each_turn():
    teams = Teams(has_users=False)
    executor, answers = teams.leader.service._read_executor, Answers()
    listings = [[POOL_QUEUE, 0, ""]] * 2
    executor.serve([Group(answers, [0, 1], list(listings), size_bytes=9, deadline_ms=FAR_MS) for _ in range(2)])
    for answered in range(4):
        assert len(answers) == answered
        assert executor.step()
    assert answers.codes == ["ok"] * 4


@pytest.mark.parametrize(
    ("calls", "groups", "commands"), first_quick([(100, 1, 1), (1, 100, 1), (1, 1, 100), (5, 2, 10)])
)
@pytest.mark.parametrize(("is_txn", "keys"), [(True, 0), (True, 192), (False, 256)])
def test_ranges_that_have_piled_up_are_not_all_answered_in_one_turn(calls, groups, commands, is_txn, keys):
    teams = Teams(has_users=False)
    teams.do(put(b"z", 1), *(put(b"a%d" % number, 1) for number in range(keys)))
    executor, answers = teams.leader.service._read_executor, Answers()
    reading = builders.range_(b"a", b"b")
    batch = [[READ_TXN, 0, [], [reading], []] if is_txn else reading] * commands
    ids = list(range(commands))
    for _ in range(calls):
        executor.serve([Group(answers, ids, list(batch), size_bytes=9, deadline_ms=FAR_MS) for _ in range(groups)])
    in_one_turn = TURN_KEYS_MAX // (keys + TXN_KEYS * is_txn)
    assert (answered := len(answers)) == in_one_turn
    while executor.step():
        assert len(answers) - answered <= in_one_turn
        answered = len(answers)
    assert answers.codes == ["ok"] * 100


def test_transactions_that_have_piled_up_are_applied_in_steps():
    teams, txns = Teams(has_users=False), []
    stats = teams.store._mvcc.stats
    teams.store.on_step = lambda *_: txns.append(stats.txns)
    sent = [teams.send(ROOT, builders.txn([], [put(b"a", 1)])) for _ in range(3 * TXNS_PER_STEP)]
    teams.cluster.settle()
    assert [answers.codes for answers in sent] == [["ok"]] * len(sent)
    assert txns == [FIRST_WRITES_MAX, 2 * FIRST_WRITES_MAX, 2 * TXNS_PER_STEP, 3 * TXNS_PER_STEP]


def test_a_user_has_a_share_of_sessions_and_of_queued_writes():
    teams = Teams(sessions_max=10, pending_writes_max=20)
    write = [PUT, 1, b"a/1", b"x", 0, 0]
    opened = [teams.write(ANN, write, session=bytes([n]) * 16, register=True).codes[0] for n in range(10)]
    assert opened == ["ok"] * 8 + ["too_many_sessions"] * 2
    assert teams.write(BOB, put(b"b/1", 1), session=b"b" * 16, register=True).codes == ["ok"]
    for _ in range(2):
        burst = [teams.send(ANN, put(b"a/1", 1)) for _ in range(30)]
        assert teams.write(BOB, put(b"b/1", 1)).codes == ["ok"]
        assert [answers.codes[0] for answers in burst] == ["ok"] * 16 + ["overloaded"] * 14


def test_a_user_has_a_share_of_watches_and_waits():
    teams = Teams(watchers_max=10, waits_max=10)
    service, hub = teams.leader.service.watch_service, teams.leader.storage.watches
    for _ in range(2):
        sinks, refusals = {ANN: Sink(), BOB: Sink()}, []
        for caller, key, count in ((ANN, b"a/k", 10), (BOB, b"b/k", 1)):
            for tag in range(count):
                service.open([WATCH_CREATE, key, b"", 0, 0], sinks[caller], tag, FAR_MS, caller)
                service.wait([WAIT, UNTIL_EXISTS, False, [key], 0], Waiter(refusals.append), FAR_MS, caller)
            teams.cluster.settle()
        assert [len(sink.created) for sink in sinks.values()] == [8, 1]
        assert ["user 'ann' has 8 waits" in answer[3] for answer in refusals] == [True, True]
        for watcher in list(hub.watchers):
            service.close(watcher)
        for wait in list(hub.waits.pending):
            hub.waits.remove(wait)
