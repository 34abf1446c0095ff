"""Pools under any history: never more granted than exists, nothing lost when holders fail, the order kept, and the same
on every member.

A slow and simple model checks it: it adds up all grants from the keys, and looks for requests that could be granted and
are not. A second member is restarted, from its store or from a snapshot, after some of the entries.
"""

import json
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.server.store.pools.model import Pool, Request, weight_milli
from raftkv.server.store.pools.requests import Requests, deadlines_ms
from raftkv.server.store.pools.schedule import BELOW_THRESHOLD, OVER_QUOTA, TOO_LARGE
from raftkv.wire.commands import LEASE_REVOKE
from raftkv.wire.pools import (
    GRANT_PREFIX,
    POOL_SET,
    POOL_SET_MACHINES,
    REQUEST_PREFIX,
    grant_key,
    request_key,
)
from raftkv.wire.versions import FIRST_FORMAT
from tests.properties.pool_pair import LEASES, Pair
from tests.properties.pool_rules import Rules
from tests.unit.server.store.pool_requests import grants_of
from tests.unit.server.store.stores import ranged

POOL_NAMES, RESOURCES, TENANTS = ("a", "b", "m"), ("x", "y"), ("", "ann")
MACHINES = ("m1", "m2", "m3")
IDS = tuple(f"r{number}" for number in range(8))

amounts = st.dictionaries(st.sampled_from(RESOURCES), st.integers(1, 4), min_size=1)
capacities = st.fixed_dictionaries({resource: st.integers(0, 5) for resource in RESOURCES})
pool_settings = st.fixed_dictionaries(
    {},
    optional={
        "capacity": capacities,
        "threshold": st.integers(0, 3),
        "age_weight": st.sampled_from([0, 3_600_000, 7_000]),
        "staleness_weight": st.sampled_from([0, 1_000_000]),
        "quotas": st.dictionaries(st.sampled_from(("ann", "*")), amounts, max_size=2),
        "backfill": st.booleans(),
        "max_run_ms": st.sampled_from([0, 5, 50]),
        "max_wait_ms": st.sampled_from([0, 7]),
        "grace_ms": st.sampled_from([0, 3]),
    },
)
options = st.fixed_dictionaries(
    {},
    optional={
        "tenant": st.sampled_from(TENANTS),
        "weight": st.integers(0, 4),
        "staleness_ms": st.integers(0, 9_000),
        "max_run_ms": st.sampled_from([0, 4, 40]),
        "max_wait_ms": st.sampled_from([0, 9]),
    },
)
requests = st.tuples(
    st.just("request"),
    st.sampled_from(IDS),
    st.sampled_from(LEASES),
    st.dictionaries(st.sampled_from(POOL_NAMES), amounts, min_size=1),
    options,
)
avoided = st.lists(st.sampled_from(MACHINES), max_size=2, unique=True)
machines = st.dictionaries(st.sampled_from(MACHINES), st.none() | capacities, min_size=1)
steps = st.one_of(
    *[requests] * 6,
    *[st.tuples(st.just("ask"), requests, avoided)] * 2,
    st.tuples(st.just("machines"), machines),
    st.tuples(st.just("release"), st.sampled_from(IDS)),
    st.tuples(st.just("set"), st.sampled_from(POOL_NAMES), pool_settings),
    st.tuples(st.just("delete"), st.sampled_from(POOL_NAMES)),
    st.tuples(st.just("revoke"), st.sampled_from(LEASES)),
    st.tuples(st.just("kill"), st.sampled_from(IDS)),
    st.tuples(st.just("meddle"), st.sampled_from(IDS)),
    st.just(("tick",)),
)
entries = st.lists(st.tuples(st.lists(steps, min_size=1, max_size=5), st.integers(0, 20)), min_size=3, max_size=14)


def bounds(pair: Pair, commands: list[list[Any]], used: dict[tuple[str, str], int]) -> dict[tuple[str, str], int]:
    """How much may be used after these commands: the most that there is while they are done,
    or what was used before.
    """
    most = dict(used)
    settings_of = [(name, pool.capacity) for name, pool in pair.pools.pools.items()]
    settings_of += [(command[2], command[-1].get("capacity", {})) for command in commands if command[0] == POOL_SET]
    for name, pool in pair.pools.pools.items():
        settings_of += [(f"{name}/{machine}", amounts) for machine, amounts in pool.machines.items()]
    for command in commands:
        if command[0] == POOL_SET_MACHINES:
            settings_of += [(f"m/{machine}", amounts or {}) for machine, amounts in command[-1].items()]
    for name, capacity in settings_of:
        for resource, amount in capacity.items():
            most[name, resource] = max(amount, most.get((name, resource), 0))
    return most


def check(pair: Pair, most: dict[tuple[str, str], int]) -> dict[tuple[str, str], int]:
    """What must hold after every entry; returns what is used now."""
    member, pools = pair.members[0], pair.pools
    keys = {items[0]: items for items in member.read(ranged(b"raftkv.pools/", b"raftkv.pools0"))[2]}
    used: dict[tuple[str, str], int] = {}
    for request in pools.requests.values():
        key = request_key(request.id) if request.waits else grant_key(request.id)
        assert key in keys, "whatever is known has its key"
        if request.waits:
            continue
        assert keys[key][1] == request.token, "the token is the key's create revision"
        machine = json.loads(keys[key][5]).get("machines", {})
        assert machine.keys() == request.demand.keys() & {"m"}, "a grant says which machine it has"
        for pool, wanted in request.demand.items():
            place = f"m/{machine[pool]}" if pool in machine else pool
            for resource, amount in wanted.items():
                used[place, resource] = used.get((place, resource), 0) + amount
    ours = {key for key, items in keys.items() if items[4] and key.startswith((REQUEST_PREFIX, GRANT_PREFIX))}
    known = {request_key(name) for name in pools.requests} | {grant_key(name) for name in pools.requests}
    assert ours <= known, "no key of a request outlives it"
    for place, amount in used.items():
        assert amount <= most.get(place, 0), "never more than there is is given"
    decision = Rules(pools.pools, list(pools.requests.values()), pair.now_ms, has_teams=False)
    assert not decision.granted, "no request was left out"
    deadlines = [one for each in pools.requests.values() for one in deadlines_ms(each, pools.pools, pair.now_ms)]
    assert pools.deadline_ms == min(deadlines, default=None)
    waiting = [request for request in pools.requests.values() if request.waits]
    for request in waiting:
        passed_over = decision.kinds[request.id] in (TOO_LARGE, BELOW_THRESHOLD, OVER_QUOTA)
        if passed_over or any(
            other is not request
            and other.demand.keys() & request.demand.keys()
            and decision.kinds[other.id] not in (TOO_LARGE, BELOW_THRESHOLD, OVER_QUOTA)
            and _rank(other, pair) < _rank(request, pair)
            for other in waiting
        ):
            continue
        fits = all(fits_in(pools.pools[pool], pool, request, used) for pool in request.demand)
        assert not fits, f"{request.id} is first everywhere, fits, and was not granted"
    assert pools.deadline_ms is None or pools.deadline_ms > pair.now_ms, "what is due was done"
    assert not pools.dirty
    return used


def fits_in(pool: Pool, name: str, request: Request, used: dict[tuple[str, str], int]) -> bool:
    """Whether all that it wants of a pool is free, on one machine if the pool has some."""

    def has_room(place: str, capacity: dict[str, int]) -> bool:
        wanted = request.demand[name].items()
        return all(used.get((place, resource), 0) + amount <= capacity.get(resource, 0) for resource, amount in wanted)

    if not pool.machines:
        return has_room(name, pool.capacity)
    others = {machine: amounts for machine, amounts in pool.machines.items() if machine not in request.avoid}
    return any(has_room(f"{name}/{machine}", amounts) for machine, amounts in others.items())


def _rank(request: Any, pair: Pair) -> tuple[int, int, str]:
    return -weight_milli(request, pair.pools.pools, pair.now_ms), request.order, request.id


@settings(max_examples=150)
@given(entries, st.lists(st.integers(0, 13)))
def test_whatever_happens(history: list[Any], restarts: list[int]) -> None:
    pair = Pair()
    used: dict[tuple[str, str], int] = {}
    for place, (chosen, after_ms) in enumerate(history):
        pair.now_ms += after_ms
        commands = [command for step in chosen for command in pair.command(step)]
        most = bounds(pair, commands, used)
        pair.apply(commands)
        if place in restarts:
            pair.restart_second()
        used = check(pair, most)
    for lease in LEASES:
        pair.apply([[LEASE_REVOKE, 0, lease]])
    assert not pair.pools.requests, "nothing is left when all holders have failed"
    assert check(pair, used) == {}


WAITING = st.tuples(
    st.dictionaries(st.sampled_from(POOL_NAMES), amounts, min_size=1),
    st.sampled_from(TENANTS),
    st.integers(0, 2),  # weight
    st.sampled_from([0, 5_000]),  # staleness
    st.sampled_from([0, 40]),  # longest run
    st.sampled_from([None, None, *MACHINES]),  # granted already, there
    avoided,
)


@settings(max_examples=200)
@given(st.lists(WAITING, max_size=40), st.lists(pool_settings, min_size=3, max_size=3), st.integers(0, 100))
def test_the_quick_decision_is_the_plain_one(rows: list[Any], chosen: list[Any], now_ms: int) -> None:
    pools = {
        name: Pool(**{"capacity": {"x": 5, "y": 9}, **options})
        for name, options in zip(POOL_NAMES, chosen, strict=True)
    }
    pools["m"].machines = {"m1": {"x": 2, "y": 9}, "m2": {"x": 3, "y": 4}, "m3": {"x": 1, "y": 1}}
    requests = Requests(pools)
    for order, (demand, tenant, weight, staleness_ms, max_run_ms, machine, avoid) in enumerate(rows):
        made = Request(f"r{order}", 1, demand, tenant, "", weight, staleness_ms, 0, max_run_ms, order // 3, order)
        made.token, made.avoid = int(machine is not None), avoid
        if machine is not None and "m" in demand:
            made.machines = {"m": machine}
        requests.set(made)
    now_ms += len(rows)
    plain = Rules(pools, list(requests.values()), now_ms, has_teams=False).granted
    assert [(one.id, one.machines) for one in grants_of(requests, now_ms, FIRST_FORMAT)] == list(plain.items())
