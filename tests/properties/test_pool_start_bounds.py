"""No request of a pool starts later than `explain` has told at any time, whenever the grants end."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from raftkv.wire.pools import (
    CREATE,
    NEVER_STARTS,
    NO_RUN_LIMIT,
    POOL_ASK,
    POOL_CONFIGURE,
    POOL_SET,
    POOL_SET_MACHINES,
    POOL_TICK,
    POOL_WHY,
)
from tests.unit.server.store.pool_bench import Bench
from tests.unit.server.store.stores import UPGRADE_FORMAT

TENANTS = ("a", "b", "c")


def add_pool(bench: Bench, random: Random, name: str, *, has_teams: bool) -> None:
    settings: dict[str, Any] = {
        "capacity": {"gpu": random.randint(4, 12), "cpu": random.randint(4, 16)},
        "classes": {"low": 0, "high": 3},
        "backfill": random.random() < 0.5,
        "grace_ms": random.choice([0, 0, 70]),
        "age_weight": random.choice([0, 7, 7, 20_000]),
        "staleness_weight": random.choice([0, 0, 0, 5_000]),
        "threshold": random.choice([0, 0, 0, 0, 2]),
    }
    if random.random() < 0.4:
        settings["quotas"] = {random.choice(["*", "a"]): {random.choice(["gpu", "cpu"]): random.randint(4, 10)}}
    bench.done([POOL_SET, 0, name, CREATE, settings])
    if random.random() < 0.5:
        sizes = [{"gpu": 4, "cpu": 8}, *random.choice([[], [{"gpu": 2, "cpu": 4}, {"cpu": 6}, {"gpu": 8, "cpu": 4}]])]
        machines = {f"m{number}": random.choice(sizes) for number in range(random.randint(1, 4))}
        bench.done([POOL_SET_MACHINES, 0, name, 0, {}, machines])
    if has_teams and random.random() < 0.35:
        bench.done([POOL_CONFIGURE, 0, name, 0, {"share": True, "tenant_weights": {"a": random.randint(1, 3)}}])


def random_pools(random: Random) -> Bench:
    bench, has_teams = Bench(), random.random() < 0.85
    if has_teams:
        bench.done(UPGRADE_FORMAT)
    names = ["p", "q", "r"][: random.choice([1, 1, 1, 2, 3])]
    for name in names:
        add_pool(bench, random, name, has_teams=has_teams)
    unlimited = random.choice([0, 0, 0.15])
    for number in range(random.randint(4, 18)):
        demand = {
            name: {each: random.choice([1, 1, 2, 3, 4]) for each in random.sample(["gpu", "cpu"], random.randint(1, 2))}
            for name in random.sample(names, min(len(names), random.choice([1, 1, 2])))
        }
        options: dict[str, Any] = {
            "tenant": random.choice(TENANTS),
            "class": random.choice(["low", "low", "high"]),
            "weight": random.randint(0, 2),
            "staleness_ms": random.choice([0, 900]),
            "max_run_ms": 0 if random.random() < unlimited else random.choice([50, 200, 1_000, 3_000]),
        }
        if random.random() < 0.1:
            options["avoid"] = ["m0"]
        advance(bench, bench.now_ms + random.randint(0, 30))
        bench.do([POOL_ASK, 0, f"r{number}", 1, demand, options])  # one that is too large is refused
    if random.random() < 0.15:  # grants may now hold more than there is
        name = random.choice(names)
        bench.do([POOL_SET, 0, name, 0, random.choice([{"capacity": {"gpu": 3, "cpu": 5}}, {"grace_ms": 200}])])
        bench.do([POOL_SET_MACHINES, 0, name, 0, {}, {"m0": random.choice([None, {"gpu": 2, "cpu": 3}])}])
    return bench


def advance(bench: Bench, until_ms: int) -> None:
    """Let time pass as the leader does: with an entry at each deadline."""
    pools = bench.store._state.pools
    while pools.deadline_ms is not None and pools.deadline_ms <= until_ms:
        bench.done([POOL_TICK, 0], after_ms=pools.deadline_ms - bench.now_ms)
    bench.now_ms = until_ms


def run(seed: int, seen: Counter[str]) -> None:
    random = Random(seed)
    bench = random_pools(random)
    pools, early = bench.store._state.pools, random.choice([0, 0.2, 0.7])
    requests = pools.requests
    told_ms: dict[str, int] = {}
    never: set[str] = set()
    while True:
        for request in list(requests.waiting.values()):
            latest = bench.store.read([POOL_WHY, 0, request.id])[2]["latest_start"]
            seen[latest.get("unknown", "bound")] += 1
            if "wait_ms" in latest:
                starts_ms = request.submitted_ms + latest["wait_ms"]
                told_ms[request.id] = min(starts_ms, told_ms.get(request.id, starts_ms))
            elif latest["unknown"] == NEVER_STARTS:
                never.add(request.id)
            else:
                assert latest["unknown"] == NO_RUN_LIMIT, seed
                named = latest.get("grant") or latest.get("waiting")
                assert named is None or (named != request.id and not requests[named].max_run_ms), seed
        if pools.deadline_ms is None:
            break
        if requests.granted and random.random() < early:
            bench.now_ms = random.choice([bench.now_ms, random.randrange(bench.now_ms, pools.deadline_ms)])
            grant = requests[random.choice(sorted(requests.granted))]
            assert bench.release(grant.id, grant.token)[0] == 0
        elif requests.waiting and random.random() < early / 5:
            withdrawn = random.choice(sorted(requests.number_of))
            assert bench.release(withdrawn, 0)[0] == 0
            told_ms.pop(withdrawn, None)
        else:
            advance(bench, pools.deadline_ms)
        assert never.isdisjoint(requests.granted), seed
        for name in told_ms.keys() & requests.granted.keys():
            starts_ms = told_ms.pop(name)
            assert requests[name].granted_ms <= starts_ms, (seed, name)
            seen["exact"] += requests[name].granted_ms == starts_ms
    assert not told_ms, f"seed {seed}: these never start"


def test_no_request_starts_later_than_it_was_told() -> None:
    seen: Counter[str] = Counter()
    for seed in range(150):
        run(seed, seen)
    assert seen["bound"] > 3 * seen[NO_RUN_LIMIT] > 0
    assert seen["exact"] > 150


@pytest.mark.long
@pytest.mark.parametrize("first", range(1_000, 9_000, 2_000))
def test_no_request_starts_later_in_many_more_pools(first: int) -> None:
    for seed in range(first, first + 2_000):
        run(seed, Counter())
