"""Fixed seeds: a few of each kind of world, and one of them twice, because a seed is a whole history.

The long tests add more seeds, and those that have ever failed. `make soak` runs fresh ones.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from raftkv.server.replica.answer_transfer import OutgoingAnswers
from raftkv.server.replica.write_queue import WriteQueue
from raftkv.server.store.store import Store
from raftkv.wire.commands import RANGE, TXN

from .__main__ import replay_of
from .knobs import REPAIRS, draw_knobs
from .takes import LARGE_BYTES
from .world import World

EVERYTHING = {"leases": True, "data": True, "pools": True, "users": True}


@pytest.mark.parametrize("seed", [2, 4])
def test_a_seed_with_many_kinds_of_faults(seed):
    run(seed)


@pytest.mark.parametrize("seed", [0, 1, 3, *range(5, 10)])
def test_a_seed(seed):
    run(seed)


# What follows also demands that there was something to judge.


def test_five_seeds_with_leases():
    assert sum(run(seed, leases=True).promises.expired for seed in range(5)) > 10, "leases came to their end"


def test_five_seeds_with_the_whole_data_model():
    """Events, answers, and watches that were overtaken by a compaction."""
    heard = gone = transactions = past = waits = 0
    for seed in range(2, 7):
        data = run(seed, data=True).data
        watches = [watch for client in data.watching for watch in (*client.over, *client.watches)]
        heard += sum(len(watch.heard) for watch in watches)
        gone += sum(watch.gone is not None and bool(watch.heard) for watch in watches)
        attempts = [attempt for transactor in data.transactors for attempt in transactor.attempts if attempt.answer]
        transactions += sum(attempt.command[0] == TXN for attempt in attempts)
        past += sum(attempt.command[0] == RANGE for attempt in attempts)
        waits += sum(len(waiter.waited) for waiter in data.waiters)
    assert heard > 500 and gone > 2 and transactions > 100 and past > 25 and waits > 25


@pytest.mark.long
@pytest.mark.plain_build
def test_two_seeds_with_large_answers():
    with (
        patch.object(OutgoingAnswers, "fetch", autospec=True, side_effect=OutgoingAnswers.fetch) as fetched,
        patch.object(WriteQueue, "pop_deferred", autospec=True, side_effect=WriteQueue.pop_deferred) as deferred,
        patch.object(Store, "records_at", autospec=True, side_effect=Store.records_at) as measured_past,
    ):
        for seed in (7, 15):
            run(seed, data=True)
    assert fetched.call_count > 5 and deferred.call_count > 5 and measured_past.call_count > 5


def test_five_seeds_with_pools():
    assert sum(len(run(seed, pools=True).pool_checks.granted) for seed in range(5)) > 50, "shares were given"


def test_four_seeds_with_takes():
    calls = [call for seed in range(4) for taker in run(seed, takes=True).takers for call in taker.calls]
    sizes = [len(pair.value) for call in calls for pair in call.keys or ()]
    assert len(sizes) > 50 and sizes.count(LARGE_BYTES) > 5


@pytest.mark.long
def test_takers_leave_a_leader_that_stays_cut_off_without_check_quorum():
    assert not run(830272355, takes=True).knobs.check_quorum


def test_five_seeds_with_users():
    """Eve was refused, often, and the administrator did something."""
    users = [run(seed, users=True).users for seed in range(5)]
    managed, refused = sum(each.managed for each in users), sum(each.refused for each in users)
    enabled = sum(each.is_on for each in users)
    assert enabled >= 4 and managed > 50 and refused > 100, (enabled, managed, refused)


def test_five_seeds_with_repairs():
    """Members were repaired more than once, and backups were given in between."""
    worlds = []
    for seed in range(5):
        knobs = draw_knobs(World.stream_of(seed, "knobs"))
        disasters = ("bit_rot", "bit_rot", "bit_rot", "power_loss", *REPAIRS)
        knobs = replace(knobs, spares=0, clients=2, think_us=100_000, nemesis_us=300_000, disasters=disasters)
        worlds.append(World(seed, knobs))
        worlds[-1].run()
    machines = [machine for world in worlds for machine in world.machines.values()]
    assert any(machine.damage.repairs > 1 for machine in machines) and any(
        machine.observed.lost for machine in machines
    )
    assert sum(world.nemesis.backups for world in worlds) > 5


@pytest.mark.compiled
def test_a_seed_with_everything():
    run(2, **EVERYTHING)


@pytest.mark.long
@pytest.mark.compiled
@pytest.mark.parametrize("seed", [0, 1])
def test_more_seeds_with_everything(seed):
    run(seed, **EVERYTHING)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 104))
@pytest.mark.parametrize("extras", ["leases", "data", "pools", "takes", "users", "+".join(EVERYTHING)])
def test_more_seeds_of_each_kind_of_world(extras, seed):
    run(seed, **dict.fromkeys(extras.split("+"), True))


def failed_seeds() -> list[tuple[int, list[str]]]:
    """Each with what its world has besides."""
    lines = (Path(__file__).parent / "failed_seeds.txt").read_text().splitlines()
    words = [line.split() for line in lines if line and not line.startswith("#")]
    return [(int(line[0]), [word.removeprefix("--") for word in line[1:] if word.startswith("--")]) for line in words]


@pytest.mark.long
@pytest.mark.parametrize(("seed", "extras"), failed_seeds())
def test_seeds_that_failed_once(seed: int, extras: list[str]) -> None:
    run(seed, **dict.fromkeys(extras, True))


def test_a_seed_replays_alike_whatever_the_hashes(project: Path) -> None:
    stories = [
        subprocess.run(
            [sys.executable, "-m", "tests.sim", "--seed", "11", "--seeds", "1", "--trace"],
            cwd=project,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert len(stories[0]) > 10_000, "a story was told"
    assert stories[0] == stories[1]


def run(seed: int, **extras: bool) -> World:
    world = World(seed, **extras)
    try:
        world.run()
    except Exception as error:
        error.add_note(replay_of(seed, **extras))
        raise
    return world
