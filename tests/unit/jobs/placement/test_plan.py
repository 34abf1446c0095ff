"""What holds for every plan, on random machines and jobs."""

from collections import Counter
from itertools import permutations
from random import Random
from types import SimpleNamespace

import pytest

from raftkv.client.recipes.pool import PoolInfo
from raftkv.jobs.model.resources import has_all
from raftkv.jobs.placement.amounts import fits, numbers_of, used_by, without
from raftkv.jobs.placement.plan import BLOCKED_KINDS_MAX, Candidate, Fleet, JobOrder, plan
from raftkv.jobs.placement.pool_order import (
    Answer,
    AnswerState,
    PoolOrder,
    is_kept,
    kept_precedence,
    precedence_in_pool,
)
from raftkv.jobs.placement.records import PRECEDENCE_START, Kind, MachineRecord, Offer

SIZES = [{"cpu": 8}, {"cpu": 16, "gpu": 4, "model": "t4"}, {"cpu": 64, "gpu": 8, "model": "a100"}]
WISHES = [{}, {"cpu": 6}, {"gpu": 1}, {"gpu": 4, "cpu": 8}, {"gpu": 8}, {"gpu": 2, "model": "t4"}, {"gpu": 16}]


def kind(resources, workers=1):
    return Kind("", "", workers, tuple(sorted(resources.items())), ())


def machine(number, resources, free):
    return MachineRecord(f"m{number}:1", resources, free, ["q"], "")


def random_case(chance):
    machines = {}
    for number in range(chance.randint(1, 9)):
        size = chance.choice(SIZES)
        machines[number] = machine(number, size, {name: chance.randint(0, n) for name, n in numbers_of(size).items()})
    candidates = {}
    for precedence in range(chance.randint(1, 30)):
        wanted = kind(chance.choice(WISHES), chance.choice([1, 1, 1, 2, 3]))
        candidates.setdefault(wanted, []).append(Candidate((precedence,), str(precedence)))
    return Fleet(machines), candidates


@pytest.mark.slow
def test_machines_agree_with_the_plan_and_the_first_job_has_an_offer():
    for seed in range(300):
        fleet, candidates = random_case(Random(seed))
        placements = plan(fleet, candidates, {})
        free = {lease: record.free for lease, record in fleet.machines.items()}
        for one in sorted(placements, key=lambda one: one.offer.precedence):
            assert len(set(one.machines)) == one.kind.workers
            assert all(has_all(fleet.machines[lease].resources, dict(one.kind.resources)) for lease in one.machines)
            assert one.fits_now == all(fits(one.offer.amounts, free[lease]) for lease in one.machines), seed
            free |= {lease: without(free[lease], [one.offer.amounts]) for lease in one.machines}
        possible = [jobs[0] for each, jobs in candidates.items() if len(fleet.able(each)) >= each.workers]
        assert not possible or placements[0].offer.job_id == min(possible).job_id, seed


@pytest.mark.slow
def test_no_job_waits_beside_room_that_is_kept_for_nobody():
    for seed in range(300):
        fleet, candidates = random_case(Random(seed))
        placements = plan(fleet, candidates, {})
        left = {
            lease: without(record.free, [one.offer.amounts for one in placements if lease in one.machines])
            for lease, record in fleet.machines.items()
        }
        starting = Counter(one.kind for one in placements if one.fits_now)
        for each, jobs in candidates.items():
            room = [lease for lease in fleet.able(each) if fits(used_by(dict(each.resources)), left[lease])]
            assert starting[each] == len(jobs) or len(room) < each.workers, seed


@pytest.mark.slow
def test_a_plan_keeps_its_offers_while_nothing_changes():
    for seed in range(300):
        fleet, candidates = random_case(Random(seed))
        first = plan(fleet, candidates, {})
        second = plan(fleet, candidates, {one.offer.job_id: one.machines for one in first})
        assert [(one.offer, set(one.machines)) for one in second] == [(one.offer, set(one.machines)) for one in first]


def test_many_kinds_that_wait_for_gpus_do_not_hold_up_a_job_for_other_machines():
    fleet = Fleet({1: machine(1, SIZES[2], {"cpu": 0, "gpu": 0}), 2: machine(2, SIZES[0], {"cpu": 8})})
    blocked = 2 * BLOCKED_KINDS_MAX
    candidates = {kind({"gpu": 1, "cpu": 1 + n / 100}): [Candidate((n,), str(n))] for n in range(blocked)}
    candidates[kind({})] = [Candidate((blocked,), "last")]
    assert [(one.offer.job_id, one.fits_now) for one in plan(fleet, candidates, {})] == [("0", False), ("last", True)]


def test_a_plan_for_a_thousand_idle_machines_places_only_the_first_jobs():
    fleet = Fleet({number: machine(number, SIZES[2], {"cpu": 64, "gpu": 8}) for number in range(1000)})
    placements = plan(fleet, {kind({"gpu": 1}): (Candidate((n,), str(n)) for n in range(10_000))}, {})
    assert [one.offer.job_id for one in placements] == [str(n) for n in range(20)]


def test_kinds_beyond_the_limit_of_reservations_still_start_if_they_fit():
    class TwoReserve(JobOrder):
        reserving_kinds_max = 2

    fleet = Fleet({number: machine(number, SIZES[2], {"cpu": 64, "gpu": 1}) for number in range(40)})
    candidates = {kind({"gpu": gpus}): [Candidate((-gpus,), str(gpus))] for gpus in range(1, 9)}
    placements = plan(fleet, candidates, {}, TwoReserve())
    assert [(one.offer.job_id, one.fits_now) for one in placements] == [("8", False), ("7", False), ("1", True)]


def gpu_machine(model, gpus, free_gpus):
    return {"cpu": 64, "gpu": gpus, "gpu_model": model}, {"cpu": 64 - gpus + free_gpus, "gpu": free_gpus}


def chosen_in_any_order(machines, wishes):
    """For each order of the machines' names: the places in `machines` at which the jobs start at once."""
    candidates = {}
    for precedence, wish in enumerate(wishes):
        candidates.setdefault(kind(wish), []).append(Candidate((precedence,), str(precedence)))
    for names in permutations(range(len(machines))):
        fleet = Fleet({lease: machine(name, *machines[lease]) for lease, name in enumerate(names)})
        yield [one.machines[0] for one in plan(fleet, candidates, {}) if one.fits_now]


def test_jobs_for_any_model_leave_a_scarce_model_to_the_jobs_that_name_it():
    wishes = [{"gpu": 1}] * 8 + [{"gpu": 1, "gpu_model": "scarce"}] * 2
    for scarce, plenty in ((2, 8), (8, 4)):
        machines = [gpu_machine("scarce", scarce, scarce), *[gpu_machine("plenty", plenty, plenty)] * 3]
        for chosen in chosen_in_any_order(machines, wishes):
            assert [lease == 0 for lease in chosen] == [False] * 8 + [True] * 2


def test_a_job_for_any_model_avoids_the_model_that_fills_up():
    machines = [gpu_machine("t4", 8, 1), gpu_machine("t4", 8, 5), gpu_machine("a10", 4, 4), gpu_machine("a10", 4, 3)]
    assert {tuple(chosen) for chosen in chosen_in_any_order(machines, [{"gpu": 1}] * 3)} == {(3, 3, 3)}


def test_small_jobs_leave_whole_machines_to_large_ones():
    for models in ("aaa", "abc"):
        machines = [gpu_machine(model, 8, 8) for model in models]
        for chosen in chosen_in_any_order(machines, [{"gpu": 1}] * 8 + [{"gpu": 8}] * 2):
            assert sorted(Counter(chosen).values()) == [1, 1, 8]


def test_a_job_without_gpus_takes_the_cores_that_the_fewest_gpus_need():
    idle = {"cpu": 16, "gpu": 2}
    machines = [(idle, idle), gpu_machine("t4", 8, 0), gpu_machine("t4", 8, 7), ({"cpu": 16}, {"cpu": 16})]
    assert {tuple(chosen) for chosen in chosen_in_any_order(machines, [{"cpu": 16}] * 6)} == {(3, 1, 1, 1, 0, 2)}


def test_a_job_does_not_keep_its_precedence_against_an_earlier_job_of_its_owner():
    """Another queue takes a GPU that the gang needs. The later job lacks only the memory that the gang reserves."""
    t4, a100 = ({"gpu": 4, "mem_gb": 64, "gpu_model": model} for model in ("t4", "a100"))
    free = [(t4, 4), (t4, 2), (a100, 0)]
    machines = {n: machine(n, size, {"gpu": gpus, "mem_gb": 64}) for n, (size, gpus) in enumerate(free)}
    fleet = Fleet(machines | {1: machines[1]._replace(promised=[((PRECEDENCE_START, -1), {"gpu": 1})])})
    pool = PoolInfo("p", {"gpu": 12}, {}, 0, 0, {"classes": {}, "quotas": {}, "share": True})
    gang = kind({"gpu": 2, "mem_gb": 32}, workers=2)._replace(tenant="ann")

    def keepers(tenant):
        later = kind({"gpu": 1, "mem_gb": 60, "gpu_model": "t4"})._replace(tenant=tenant)
        candidates = {
            each: [Candidate(precedence_in_pool((PRECEDENCE_START, 0, age), each, pool), name, awaits_grant=True)]
            for age, (name, each) in enumerate({"gang": gang, "later": later}.items())
        }
        # A tenant that holds nothing would keep its precedence for that reason.
        granted = [SimpleNamespace(tenant="ann", demand={"p": {"gpu": 1}})]
        granted += [SimpleNamespace(tenant="bob", demand={"p": {"gpu": 5}})]
        answers = {each: Answer(AnswerState.OPEN, each.tenant) for each in candidates}
        placements = plan(fleet, candidates, {}, PoolOrder(fleet, pool, granted, answers, 7))
        assert [(one.offer.job_id, one.fits_now) for one in placements] == [("gang", False), ("later", False)]
        return [one.offer.job_id for one in placements if is_kept(one.offer.precedence)]

    assert keepers("ann") == []
    assert keepers("bob") == ["later"]


@pytest.mark.parametrize(
    ("changes", "priority", "free_elsewhere", "expected"),
    [
        ({}, 100, 0, {"new": 5}),
        ({}, 0, 0, {"large": 5}),
        ({}, 100, 1, {"large": 5}),
        ({"tenant": "bob"}, 100, 0, {"large": 5}),
        ({"workers": 3}, 100, 0, {"large": 5}),
        ({"resources": (("cpu", 8),)}, 100, 0, {}),
    ],
)
def test_precedence_is_lost_only_to_a_higher_priority_that_needs_the_room(changes, priority, free_elsewhere, expected):
    fleet = Fleet({n: machine(n, {"gpu": 4, "cpu": 8}, {"gpu": gpus}) for n, gpus in enumerate([3, free_elsewhere])})
    pool = PoolInfo("p", {"gpu": 8}, {}, 0, 0, {"classes": {}, "quotas": {}, "share": True})
    large, new = kind({"gpu": 4})._replace(tenant="ann"), kind({"gpu": 1})._replace(**{"tenant": "ann"} | changes)
    firsts = {
        each: Candidate(precedence_in_pool((PRECEDENCE_START, *key), each, pool), name, awaits_grant=True)
        for name, each, key in [("large", large, (0, 1)), ("new", new, (-priority, 2))]
    }
    order = PoolOrder(fleet, pool, [], {each: Answer(AnswerState.OPEN, each.tenant) for each in firsts}, 7)
    offer = Offer("large", kept_precedence(firsts[large].precedence, 5), {"gpu": 4}, None, awaits_grant=True)
    assert order.kept_since(firsts, {"large": large}, {0: [offer]}) == expected
