"""In random histories, each decision of the scheduler is the one of the plain rules, also on a restarted member."""

from dataclasses import replace
from random import Random
from typing import Any, Iterator

import pytest

from raftkv.server.store.pools import commands, ladder, line, schedule
from raftkv.server.store.pools.model import Request
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.steps import at_once
from raftkv.wire.commands import LEASE_GRANT, LEASE_REVOKE
from raftkv.wire.pools import POOL_ASK, POOL_QUEUE, POOL_RELEASE, POOL_SET, POOL_SET_MACHINES, POOL_TICK, POOL_WHY
from raftkv.wire.versions import TEAMS_FORMAT
from tests.properties.pool_pair import LEASES, Pair
from tests.properties.pool_rules import Rules
from tests.unit.server.store.stores import UPGRADE_FORMAT

MACHINES = ("m1", "m2", "m3", "m4", "m5")
TENANTS = ("", "ann", "bob")
CLASSES = {"low": 0, "high": 3}


def amounts(random: Random, least: int, most: int, count: int) -> dict[str, int]:
    return {resource: random.randint(least, most) for resource in random.sample("xyz", count)}


def settings(random: Random) -> dict[str, Any]:
    return {
        "threshold": random.choice([0, 0, 0, 2]),
        "age_weight": random.choice([0, 0, 200, 700_000]),  # with 200, weights are equal after rounding now and then
        "staleness_weight": random.choice([0, 0, 300]),
        "classes": {**CLASSES, "high": random.choice([1, 3])},
        "quotas": {tenant: amounts(random, 2, 7, 2) for tenant in random.sample(["ann", "*"], random.randint(0, 2))},
        "backfill": random.random() < 0.7,
        "grace_ms": random.choice([0, 3]),
    }


def change_pool(random: Random, name: str) -> list[Any]:
    chosen = settings(random)
    if name != "m":
        return [POOL_SET, 0, name, 0, {**chosen, "capacity": amounts(random, 3, 14, 3)}]
    machines = {
        machine: amounts(random, 1, 7, random.choice([2, 3, 3])) if random.random() < 0.9 else None
        for machine in random.sample(MACHINES, 3)
    }
    return [POOL_SET_MACHINES, 0, name, 0, chosen, machines]


def history(random: Random, pair: Pair, entries: int) -> Iterator[list[Any]]:
    """The commands of each entry. They depend on the state, so that most of them are accepted."""
    yield [change_pool(random, name) for name in "abm"]
    names, several = random.choice(["a", "m", "abm", "amm"]), random.choice([0, 0.1, 0.5])
    asked: list[list[Any]] = []

    def command() -> list[list[Any]]:
        chance, requests = random.random(), pair.pools.requests
        if chance < 0.6 and len(requests) < 24:
            pools = random.sample("abm", 2) if random.random() < several else [random.choice(names)]
            demand = {name: amounts(random, 1, random.choice([1, 2, 5]), random.randint(1, 2)) for name in pools}
            options = {
                "tenant": random.choice(TENANTS),
                "class": random.choice(["low", "low", "high"]),
                "weight": random.choice([0, 0, 1, 2]),
                "staleness_ms": random.choice([0, 0, 5, 20]),
                "max_run_ms": random.choice([0, 10, 40, 80, 200]),
                "max_wait_ms": random.choice([0, 0, 0, 60]),
            }
            if "m" in demand:
                options["avoid"] = random.sample(MACHINES, random.choice([0, 0, 1, 3]))
            new = [POOL_ASK, 0, f"r{len(asked)}", random.choice(LEASES), demand, options]
            if asked and chance < 0.15:  # one like the last
                new[4:] = asked[-1][4:]
            elif asked and chance < 0.2:  # other options for the last
                new = [*asked[-1][:5], {**asked[-1][5], "weight": 3, "max_run_ms": options["max_run_ms"]}]
            asked.append(new)
            return [new]
        if chance < 0.87 and requests:
            request = requests[random.choice(sorted(random.choice([requests, requests.granted or requests])))]
            return [[POOL_RELEASE, 0, request.id, request.token]]
        if chance < 0.91:
            return [change_pool(random, random.choice("abm"))]
        if chance < 0.93:
            lease = random.choice(LEASES)
            return [[LEASE_REVOKE, 0, lease], [LEASE_GRANT, 0, lease, 60_000]]
        return [[POOL_TICK, 0]]

    for _ in range(entries):
        pair.now_ms += random.choice([0, 1, 3, 7])
        yield [each for _ in range(random.randint(1, 3)) for each in command()]


def check_reads(pair: Pair, *, has_teams: bool) -> None:
    rows = pair.members[0].read([POOL_QUEUE, 0, ""])[2]
    assert pair.members[1].read([POOL_QUEUE, 0, ""])[2] == rows
    rules = Rules(pair.pools.pools, list(pair.pools.requests.values()), pair.now_ms, has_teams=has_teams)
    waiting = [row for row in rows if row["state"] == "waiting"]
    if not rules.granted:
        assert [(row["id"], row["reason"]) for row in waiting] == list(rules.kinds.items())
    for row in waiting:
        why = pair.members[1].read([POOL_WHY, 0, row["id"]])[2]
        why.pop("shares", None)
        assert why.pop("latest_start") == pair.members[0].read([POOL_WHY, 0, row["id"]])[2]["latest_start"]
        assert why == row


def run(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random, pair = Random(seed), Pair()

    def checked(requests: Requests, now_ms: int, store_format: int, promoted: list[Request]):
        granted = yield from schedule.choose_grants(requests, now_ms, store_format, promoted)
        if requests is pair.pools.requests:  # Pair compares the other member with this one
            rules = Rules(dict(requests.pools), list(requests.values()), now_ms, has_teams=store_format >= TEAMS_FORMAT)
            assert {one.id: one.machines for one in granted} == rules.granted, f"seed {seed}"
            assert {one.id for one in promoted} == rules.promoted, f"seed {seed}"
        return granted

    with monkeypatch.context() as patch:
        patch.setattr(commands, "choose_grants", checked)
        patch.setattr(ladder, "BLOCK_ITEMS", 2)
        patch.setattr(line, "_LEFT_MAX", 3)
        patch.setattr(schedule, "BACKFILL_DEPTH", 3)
        upgrade_at = random.choice([0, 0, 20, 99])
        for place, entry in enumerate(history(random, pair, 50)):
            if place == upgrade_at:
                pair.apply([UPGRADE_FORMAT])
            if place >= upgrade_at and random.random() < 0.08:
                name, share, weights = random.choice("abm"), random.random() < 0.8, random.choice([{}, {"ann": 3}])
                for member in pair.members:
                    pools = member._state.pools
                    at_once(pools.set_pool(name, replace(pools.pools[name], share=share, tenant_weights=weights)))
            pair.apply(entry)
            if random.random() < 0.1:
                pair.restart_second()
            if random.random() < 0.1:
                check_reads(pair, has_teams=place >= upgrade_at)


def test_the_scheduler_follows_the_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in (*range(12), 40):  # in 40, a restarted member has numbered the waiting requests in another order
        run(seed, monkeypatch)


@pytest.mark.long
def test_the_scheduler_follows_the_rules_in_many_histories(monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(12, 500):
        run(seed, monkeypatch)
