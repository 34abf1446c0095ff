"""Pools that several tenants use: fair shares, a tenant's own queue, and the work of a decision in a long queue."""

import sys
from collections import Counter
from dataclasses import replace
from itertools import count, islice
from random import Random
from typing import Any, Callable, Iterator

import pytest

from raftkv.server.store.pools import reads, schedule
from raftkv.server.store.pools.model import Pool, Request
from raftkv.server.store.pools.reads import read_pools
from raftkv.server.store.pools.requests import Requests
from raftkv.server.store.pools.schedule import BEHIND_OWN, OVER_QUOTA
from raftkv.server.store.steps import at_once
from raftkv.wire.pools import POOL_QUEUE, POOL_SET, POOL_WHY, POOLS
from raftkv.wire.versions import FIRST_FORMAT, TEAMS_FORMAT
from tests.support.cases import first_quick
from tests.unit.server.store.pool_requests import arranged, grants_of, request, running
from tests.unit.server.store.pool_teams import Teams


def test_an_urgent_request_holds_back_the_sweep_of_its_tenant_and_nobody_else() -> None:
    bench = Teams(capacity={"gpu": 16, "disk": 1}, quotas={"*": {"gpu": 2}}, classes={"urgent": 1_000})
    assert [bool(bench.want(f"s{number}", "speech")) for number in range(4)] == [True, True, False, False]
    bench.want("urgent", "speech", 2, **{"class": "urgent"})
    bench.end("s0")
    assert bench.why("urgent")[0] == OVER_QUOTA
    assert bench.why("s2") == (BEHIND_OWN, {"request": "urgent"})
    assert bench.want("other", "vision")
    assert bench.ask("disk", demand={"gpus": {"disk": 1}}, tenant="speech"), "it does not compete for that quota"
    bench.end("s1")
    assert bench.token("urgent")


def test_a_request_above_the_whole_quota_holds_nothing_back() -> None:
    bench = Teams(capacity={"gpu": 16}, quotas={"*": {"gpu": 4}})
    bench.want("held", "speech")
    bench.want("wide", "speech", 4)
    assert not bench.want("small", "speech")
    bench.done([POOL_SET, 0, "gpus", 0, {"quotas": {"*": {"gpu": 3}}}])
    assert bench.token("small")


@pytest.mark.parametrize(("weights", "counts"), [({}, {"a": 3, "b": 2}), ({"*": 4, "b": 1}, {"a": 4, "b": 1})])
def test_the_example_of_dominant_resource_fairness(weights: dict[str, int], counts: dict[str, int]) -> None:
    """Ghodsi et al. 2011, section 4.1, in one decision."""
    pools = {"p": Pool({"cpu": 9, "mem": 18}, share=True, tenant_weights=weights)}
    asked = [request(f"a{n}", {"cpu": 1, "mem": 4}, n, tenant="a") for n in range(9)]
    asked += [request(f"b{n}", {"cpu": 3, "mem": 1}, 9 + n, tenant="b") for n in range(9)]
    assert Counter(one.tenant for one in grants_of(arranged(pools, asked), 0, TEAMS_FORMAT)) == counts


def test_a_higher_class_comes_before_a_smaller_share_and_a_higher_weight_does_not() -> None:
    bench = Teams(capacity={"gpu": 3}, share=True, classes={"urgent": 1})
    for name in ("a0", "a1", "a2"):
        bench.want(name, "a")
    bench.want("heavy", "a", weight=99)
    bench.want("b0", "b")
    bench.want("urgent", "a", **{"class": "urgent"})
    assert [name for name, state in bench.queue() if state == "waiting"] == ["urgent", "b0", "heavy"]
    assert len(read_pools(bench.store._state.pools, 0, 0, TEAMS_FORMAT, [POOL_QUEUE, 0, ""], 1)[2]) == 3 + 1


def test_backfill_of_its_own_tenant_does_not_keep_a_large_request_from_the_head() -> None:
    pools = {"p": Pool({"gpu": 4}, share=True, backfill=True)}
    wide, other = request("wide", {"gpu": 4}, 2, tenant="a"), request("other", {"gpu": 1}, 4, tenant="b")
    overtaker, older = (running("own", {"gpu": 1}, order=order, tenant="a") for order in (3, 1))
    assert grants_of(arranged(pools, [wide, overtaker, other]), 0, TEAMS_FORMAT) == []
    assert [one.id for one in grants_of(arranged(pools, [wide, older, other]), 0, TEAMS_FORMAT)] == ["other"]


def sweep(bench: Teams, tenants: str, depth: int, releases: int) -> Iterator[Request]:
    """Each tenant always has `depth` requests, of a size that is its letter's place. Yields the oldest grant, ended."""
    requests, names = bench.store._state.pools.requests, (f"s{number}" for number in count())
    for _ in range(depth):
        for tenant in tenants:
            bench.want(next(names), tenant, ord(tenant) - 96)
    for _ in range(releases):
        oldest = min((one for one in requests.granted.values() if one.id != "held"), key=lambda one: one.token)
        bench.end(oldest.id)
        bench.want(next(names), oldest.tenant, oldest.demand["gpus"]["gpu"])
        yield oldest


@pytest.mark.parametrize("seed", first_quick(range(16), 2))
def test_an_endless_sweep_of_others_starves_no_request(seed: int) -> None:
    """Its tenant holds a grant: for ever if that is less than its fair share. A sweep need not fill the pool."""
    random = Random(seed)
    tenants, weight = random.choice(["a", "ab"]), random.choice([1, 2])
    room = {"machines": {"m": {"gpu": 16}}} if seed % 2 else {}
    bench = Teams(capacity={"gpu": 16}, share=True, tenant_weights={"a": weight}, backfill=seed % 4 > 1, **room)
    held = random.randint(1, 7)
    assert bench.want("held", "large", held)
    ended = sweep(bench, tenants, random.choice([3, 5, 14]), 60)
    next(ended)
    bench.want("wide", "large", 16 - held - random.randint(0, 1))
    if held * (len(tenants) + weight) >= 16:
        if any(one.id == "wide" or bench.token("wide") for one in islice(ended, 20)):
            return
        (pool,) = bench.store.read([POOLS, 0])[2]
        assert pool["used"]["gpu"] >= 15, "the others use the pool meanwhile"
        bench.end("held")
    assert any(one.id == "wide" or bench.token("wide") for one in ended)


@pytest.mark.slow
def test_shares_converge_to_the_weights_although_heads_keep_their_position() -> None:
    bench = Teams(capacity={"gpu": 24}, share=True, tenant_weights={"b": 2})
    used: Counter[str] = Counter()
    for one in list(sweep(bench, "bc", 14, 130))[30:]:
        used[one.tenant] += one.demand["gpus"]["gpu"]
    assert 1.6 < used["b"] / used["c"] < 2.4


def test_a_queue_is_listed_in_steps_as_it_was_at_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Teams(capacity={"gpu": 3})
    for number in range(7):
        bench.want(f"r{number}", "a")
    whole, cursor = bench.store.read([POOL_QUEUE, 0, ""]), bench.store.queue_cursor([POOL_QUEUE, 0, ""])
    monkeypatch.setattr(reads, "STEP_ROWS", 2)
    bench.end("r0")
    assert [cursor.step() for _ in range(4)] == [False, False, False, True]
    assert cursor.answer() == whole


def test_explain_names_the_shares_of_the_tenants_that_come_first() -> None:
    bench = Teams(capacity={"gpu": 8}, share=True, tenant_weights={"big": 2})
    bench.want("b", "big", 7)
    bench.want("s", "small")
    bench.want("mine", "big")
    bench.want("theirs", "small")
    assert bench.store.read([POOL_WHY, 0, "mine"])[2]["shares"] == [
        {"tenant": "big", "resource": "gpu", "used": 7, "capacity": 8, "weight": 2},
        {"tenant": "small", "resource": "gpu", "used": 1, "capacity": 8, "weight": 1},
    ]
    for number in range(7):
        bench.want(f"n{number}", f"new{number}")
    shares = bench.store.read([POOL_WHY, 0, "mine"])[2]["shares"]
    assert shares[1:] == [
        {"tenant": f"new{n}", "resource": "", "used": 0, "capacity": 0, "weight": 1} for n in range(5)
    ]


def test_backfill_knows_the_run_limits_of_grants_of_the_same_decision() -> None:
    pools = {"p": Pool({"gpu": 4}, backfill=True)}
    asked = [request("short", {"gpu": 2}, 1, max_run_ms=10), request("wide", {"gpu": 4}, 2)]
    asked.append(request("long", {"gpu": 2}, 3, max_run_ms=11))
    assert [one.id for one in grants_of(arranged(pools, asked), 0, TEAMS_FORMAT)] == ["short"]
    assert [one.id for one in grants_of(arranged(pools, asked), 0, FIRST_FORMAT)] == ["short", "long"]


def count_calls(work: Callable[[], object]) -> int:
    calls = 0

    def note(_frame: Any, event: str, _argument: Any) -> None:
        nonlocal calls
        calls += event == "call"

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
    return calls


def crowded(machines: int, store_format: int) -> Requests:
    """Each machine has room for each request, but only until the head needs it. Many tenants are at their quota."""
    fleet = {f"m{n}": {"gpu": 8, "mem": 10_000 + n} for n in range(machines)} | {"small": {"mem": 5}}
    pool = Pool({"gpu": 8 * machines}, backfill=True, age_weight=9, quotas={"*": {"gpu": 8}}, machines=fleet)
    pools = {"p": replace(pool, share=store_format == TEAMS_FORMAT), "other": Pool({"gpu": 1})}
    asked: list[Request] = [request(name, {"gpu": 8}, 0, weight=1, tenant=name) for name in ("head", "second")]
    for n in range(machines):
        on = {"p": f"m{n}"}
        asked.append(running(f"g{n}", {"gpu": 4}, tenant=f"t{n // 2}", machines=on, max_run_ms=100 + n))
    asked += [
        request(f"w{n}", {"gpu": 1, "mem": n}, n, tenant=f"t{n % machines}", max_run_ms=1_000 + n)
        for n in range(1, 10 * machines)
    ]
    requests = arranged(pools, asked)
    promoted: list[Request] = []
    assert grants_of(requests, 0, store_format, promoted) == []
    for keeper in promoted:
        requests.set(replace(keeper, is_promoted=True))
    assert grants_of(requests, 0, store_format) == []
    return requests


@pytest.mark.parametrize("store_format", [FIRST_FORMAT, TEAMS_FORMAT])
def test_the_work_of_a_decision_does_not_grow_with_machines_tenants_and_requests(store_format: int) -> None:
    def work(machines: int) -> int:
        requests = crowded(machines, store_format)
        requests.drop("g7")
        granted: list[Request] = []
        calls = count_calls(lambda: granted.extend(grants_of(requests, 0, store_format)))
        assert [one.id for one in granted] == ["head"]
        return calls

    assert work(120) < 2 * work(12)


def test_a_change_in_one_pool_starts_no_decision_in_another(monkeypatch: pytest.MonkeyPatch) -> None:
    requests, decide = crowded(10, TEAMS_FORMAT), schedule.Decision
    decided: list[str] = []

    def noted(requests: Requests, lines: list[Any], *rest: Any) -> schedule.Decision:
        decided.extend(line.name for line in lines)
        return decide(requests, lines, *rest)

    monkeypatch.setattr(schedule, "Decision", noted)
    requests.set(request("new", {"other": {"gpu": 1}}, 999))
    assert [one.id for one in grants_of(requests, 5, TEAMS_FORMAT)] == ["new"]
    assert decided == ["other"]


@pytest.mark.parametrize("machines", [{}, {f"m{number}": {"gpu": 1} for number in range(3)}])
def test_a_wait_for_another_pool_idles_only_what_the_request_wants(machines: dict[str, dict[str, int]]) -> None:
    bench = Teams(capacity={"gpu": 3}, machines=machines, share=True)
    at_once(bench.store._state.pools.set_pool("licences", Pool(capacity={"solver": 1})))
    assert bench.ask("holder", demand={"licences": {"solver": 1}}, tenant="speech")
    assert not bench.ask("both", demand={"gpus": {"gpu": 1}, "licences": {"solver": 1}}, tenant="speech")
    assert [bool(bench.want(f"v{number}", "vision")) for number in range(3)] == [True, True, False]
    bench.end("holder")
    assert bench.token("both")


def test_a_later_clock_changes_the_time_waited_and_no_reason() -> None:
    bench = Teams(threshold=1, age_weight=3_600)
    assert not bench.want("light", "speech")
    why = bench.store.read([POOL_WHY, 0, "light"])[2]
    later = {**why, "waited_ms": 6_000}
    assert bench.store.read([POOL_WHY, 0, "light"], bench.store.clock_ms + 6_000)[2] == later
    del later["latest_start"]  # a listing does not have it
    assert bench.store.read([POOL_QUEUE, 0, ""], bench.store.clock_ms + 6_000)[2] == [later]
