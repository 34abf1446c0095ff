"""Alarms: raised by a member that is over its quota, or by hand. And the announcement of a downgrade."""

from typing import Any

import pytest

from raftkv.server.store.alarms import modifies_data, needs_space
from raftkv.server.store.keyspace.memory_keyspace import MemoryKeyspace
from raftkv.server.store.store import Store
from raftkv.wire.alarms import CORRUPT, NOSPACE
from raftkv.wire.commands import (
    ALARM,
    APPEND,
    COMPACT,
    CREATE_CLUSTER,
    DELETE_RANGE,
    DOWNGRADE,
    GUARDED,
    INCREMENT,
    LEASE_GRANT,
    LEASE_REVOKE,
    RANGE,
    RESERVED,
    SET_ALARM,
    TAKE,
    TXN,
)
from tests.unit.server.store.stores import LIMITS, Driver, get, put

DELETE = [DELETE_RANGE, 0, b"k", b"", 0]
READ = [RANGE, 0, b"k", b"", 0, 0, 0, 0, 0, 0, 0, 0]


def new_cluster() -> Driver:
    driver = Driver(MemoryKeyspace())
    driver.apply([CREATE_CLUSTER, 0, 77, "ml", [[1, "n1", "h1:2380"], [2, "n2", "h2:2380"]]])
    driver.apply(put(b"k", b"v"))
    return driver


def test_an_alarm_stays_until_it_is_cleared() -> None:
    driver = new_cluster()
    assert driver.apply([ALARM, 0, 2**64 - 1, NOSPACE, True]) == [[0, 2, [[2**64 - 1, NOSPACE]]]]
    assert driver.apply([ALARM, 0, 2**64 - 1, NOSPACE, True])[0][2], "raised again, it is still there"
    assert driver.apply([ALARM, 0, 7, NOSPACE, False]) == [[0, 2, []]]
    assert driver.apply(put(b"k"))[0][1] == "no_space"
    assert driver.apply(DELETE)[0][0] == 0
    assert driver.apply([ALARM, 0, 2**64 - 1, NOSPACE, False])[0][2] == [[2**64 - 1, NOSPACE]]
    assert driver.apply(put(b"k"))[0][0] == 0
    assert driver.store.cluster.all_alarms() == []


def test_the_reserve_takes_transactions_and_leases() -> None:
    driver = new_cluster()
    driver.apply([SET_ALARM, 0, 2, True])
    for inner in ([TXN, 0, [], [put(b"k")], []], [LEASE_GRANT, 0, 9, 60_000]):
        assert driver.apply(inner)[0][1] == "no_space"
        assert driver.apply([RESERVED, 0, inner])[0][0] == 0
    for wrong in (put(b"k"), [TXN, 1, [], [], []], [TXN, 0], [], None, [RESERVED, 0, [TXN, 0, [], [], []]]):
        assert driver.apply([RESERVED, 0, wrong])[0][1] == "invalid_request"


def test_an_operator_can_clear_the_alarm_that_a_member_raised() -> None:
    driver = new_cluster()
    driver.apply([SET_ALARM, 0, 2, True])
    assert driver.store.cluster.all_alarms() == [(2, NOSPACE)]
    assert driver.apply([ALARM, 0, 2, NOSPACE, False])[0][2] == [[2, NOSPACE]]
    assert driver.apply(put(b"k"))[0][0] == 0


@pytest.mark.parametrize(
    "command",
    [
        put(b"k"),
        DELETE,
        [TXN, 0, [], [DELETE], []],
        [TXN, 0, [], [], [[TXN, 0, [], [put(b"k")], []]]],
        [COMPACT, 0, 2],
        [LEASE_GRANT, 0, 9, 60_000],
        [LEASE_REVOKE, 0, 9],
        [GUARDED, 0, [[b"k", 2]], DELETE],
        [RESERVED, 0, [TXN, 0, [], [put(b"k")], []]],
    ],
)
def test_a_corrupt_alarm_refuses_writes_but_no_reads(command: Any) -> None:
    driver = new_cluster()
    driver.apply([ALARM, 0, 1, CORRUPT, True])
    assert modifies_data(command)
    (refusal,) = driver.apply(command)
    assert refusal[1] == "corrupt_alarm"
    assert refusal[4] == {"members": ["n1"]}
    assert driver.store.read(get(b"k"))[2] is not None
    assert driver.apply([TXN, 0, [], [READ], []])[0][0] == 0
    driver.apply([ALARM, 0, 1, CORRUPT, False])
    assert driver.apply(command)[0][1] != "corrupt_alarm"


@pytest.mark.parametrize(
    "command",
    [
        [ALARM, 0, 1, NOSPACE],
        [ALARM, 0, -1, NOSPACE, True],
        [ALARM, 0, "n1", NOSPACE, True],
        [ALARM, 0, 1, 3, True],
        [ALARM, 0, 1, True, True],
        [ALARM, 0, 1, NOSPACE, 1],
        [DOWNGRADE, 0],
        [DOWNGRADE, 0, b"3.4"],
        [DOWNGRADE, 0, "x" * 100],
    ],
)
def test_malformed_alarm_commands_are_refused(command: Any) -> None:
    assert new_cluster().apply(command)[0][1] == "invalid_request"


def test_one_downgrade_is_announced_at_a_time() -> None:
    driver = new_cluster()
    assert driver.apply([DOWNGRADE, 0, ""]) == [[0, 2, False]]
    assert driver.apply([DOWNGRADE, 0, "3.4.0"]) == [[0, 2, True]]
    assert driver.apply([DOWNGRADE, 0, "3.4.0"]) == [[0, 2, False]]
    assert driver.store.cluster.downgrade == "3.4.0"
    assert driver.apply([DOWNGRADE, 0, ""]) == [[0, 2, True]]


def test_alarms_are_committed_and_part_of_the_digest() -> None:
    keyspace = MemoryKeyspace()
    driver, without = Driver(keyspace), Driver(MemoryKeyspace())
    for command in ([ALARM, 0, 5, CORRUPT, True], [DOWNGRADE, 0, "3.4.0"]):
        driver.apply(command)
        without.apply(put(b"k"))
        assert driver.store.digest != without.store.digest
    driver.commit()
    again = Store.open(keyspace, LIMITS).cluster
    assert again.all_alarms() == [(5, CORRUPT)]
    assert again.downgrade == "3.4.0"
    assert again.alarm_names(CORRUPT) == ["5"], "a member without a name is shown by its id"


# A member whose store is over its quota.


def cluster_over_quota() -> Driver:
    driver = new_cluster()
    driver.apply([SET_ALARM, 0, 2, True])
    return driver


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (put(b"k", b"v"), True),
        ([INCREMENT, 0, b"n", 1], True),
        ([APPEND, 0, b"k", b"v"], True),
        ([LEASE_GRANT, 0, 0, 10_000], True),
        ([TXN, 0, [], [DELETE], [put(b"k", b"v")]], True),
        ([TXN, 0, [], [[TXN, 0, [], [put(b"k", b"v")], []]], []], True),
        ([GUARDED, 0, [[b"l", 2]], put(b"k", b"v")], True),
        ([TAKE, 0, [], b"a/", 1, b"b/"], True),
        ([TAKE, 0, [], b"a/", 1, b""], False),
        (DELETE, False),
        ([LEASE_REVOKE, 0, 7], False),
        ([TXN, 0, [], [DELETE], []], False),
        ([GUARDED, 0, [[b"l", 2]], DELETE], False),
        ([TXN, 0, [], None, 5], False),
        ([], False),
        (None, False),
    ],
)
def test_which_commands_need_space(command: Any, expected: bool) -> None:
    assert needs_space(command) is expected


def test_over_the_quota_puts_are_refused_and_deletes_are_not() -> None:
    driver = cluster_over_quota()
    (refusal,) = driver.apply(put(b"k2", b"v"))
    assert refusal[1] == "no_space"
    assert not refusal[2], "it was certainly not applied"
    assert "over its quota on n2" in refusal[3]
    assert driver.apply([DELETE_RANGE, 0, b"k", b"", 0])[0][2] == 1
    driver.apply([SET_ALARM, 0, 2, False])
    assert driver.apply(put(b"k2", b"v"))[0][0] == 0


def test_the_quota_alarm_survives_a_restart_and_is_part_of_the_digest() -> None:
    driver = cluster_over_quota()
    driver.commit()
    again = Driver(driver.store.keyspace)
    assert again.store.full_members == {2}
    assert again.apply(put(b"k2", b"v"))[0][1] == "no_space"
    before = driver.store.digest
    driver.apply([SET_ALARM, 0, 2, False])
    assert driver.store.digest != before


def test_an_alarm_of_an_unknown_member_changes_nothing() -> None:
    driver = cluster_over_quota()
    driver.apply([SET_ALARM, 0, 2, False])
    assert driver.apply([SET_ALARM, 0, 9, True])[0][0] == 0
    assert driver.store.full_members == frozenset()
    for command in ([SET_ALARM, 0, 2], [SET_ALARM, 0, 0, True], [SET_ALARM, 0, 2, 1]):
        assert driver.apply(command)[0][1] == "invalid_request"
