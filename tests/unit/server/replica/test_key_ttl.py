"""Expiring keys on members in memory: the remaining time of a key that changes, and the notice before each limit."""

import pytest

from raftkv.api.blocking.key_ttl import remaining_seconds
from raftkv.server.api.limit_use import near_limits
from raftkv.wire import builders
from raftkv.wire.commands import LEASE_TTL, OK
from raftkv.wire.identity import ANONYMOUS
from raftkv.wire.key_leases import key_lease_id
from tests.unit.server.replica.teams import ANN, Teams


@pytest.mark.parametrize("left_ms", [-1, 0])
@pytest.mark.parametrize(
    ("meanwhile", "expected"), [(builders.put(b"k", b"", lease=2), 60), (builders.delete(b"k"), None), (None, 0)]
)
def test_the_end_of_a_former_lease_is_not_the_end_of_the_key(left_ms, meanwhile, expected):
    teams = Teams(has_users=False)
    for lease in (2, 1):
        teams.write(ANONYMOUS, builders.lease_grant(60_000, lease=lease), builders.put(b"k", b"", lease=lease))

    def submit(command):
        if command[0] != LEASE_TTL:
            return teams.store.read(command)
        if meanwhile:
            teams.write(ANONYMOUS, meanwhile)
        return [OK, 0, left_ms if command == builders.lease_ttl(1, with_keys=False) else 60_000, 60_000, []]

    assert remaining_seconds(submit, b"k") == expected


@pytest.mark.parametrize(("limit", "count"), [("leases_max", 25), ("share", 20), ("quota", 5)])
def test_a_notice_precedes_each_limit(limit, count):
    teams = Teams(has_users=limit != "leases_max", leases_max=50)
    if limit == "quota":
        teams.set_quota("a", leases=10)
    for used in range(count + 1):
        text = " ".join(text for text, _ in near_limits(teams.store, shows_names=False))
        grant = builders.lease_grant(3_600_000, lease=key_lease_id(b"a/%d" % used, bytes(3)))
        (answer,) = teams.write(ANONYMOUS if limit == "leases_max" else ANN, grant)
        assert (limit in text) == (used >= 0.8 * count)
        assert ("refused" in text) == (answer[0] != OK) == (used == count)
        assert "'" not in text, "no user or role is named"
