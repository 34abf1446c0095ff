"""`python -m tests.sim --bugs`: the test of the tests. Every planted bug has to be caught, and by the bug's doing
alone.

A bug is run over seeds, or through its script, until a check or an invariant of the code itself objects. Then the same
seed or script is run with the right code and has to get past that moment, or the catch would prove nothing.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from raftkv.errors import Corruption
from tests.sim.planted.scripted_world import Stage

from .checks import Violation
from .planted import consensus, data, digests, disk, leases, membership, pools, reads, store, takes, users
from .planted.registry import BUGS, Bug
from .world import World

Tell = Callable[[str], None]

PAST_IT_US = 1_000_000  # for which the right code goes on after the moment at which the bug was caught
TEXT_MAX = 110


@dataclass(slots=True)
class Catch:
    """What became of one bug. `seed` is 0 for a script; `how` is empty when it went unseen."""

    how: str
    seed: int
    events: int
    seconds: float


class FalseAlarm(Exception):
    """What caught the bug also objects to the right code."""


def run_bug(bug: Bug, first_seed: int | None = None, tell: Tell | None = None) -> Catch:
    """Plant it and look until it is seen; without `first_seed` the bug's own seed comes first.

    Raises FalseAlarm, and whatever else a mistake in the bug itself raises.
    """
    started = time.perf_counter()
    if bug.story is not None:
        catch = _play(bug, tell)
    elif first_seed is None:
        catch = _run_seeds(bug, dict.fromkeys((bug.seed, *range(1, bug.seeds_max))), tell)
    else:
        catch = _run_seeds(bug, range(first_seed, first_seed + bug.seeds_max), tell)
    catch.seconds = time.perf_counter() - started
    return catch


def _run_seeds(bug: Bug, seeds: Iterable[int], tell: Tell | None) -> Catch:
    events = 0
    for seed in seeds:
        world = bug.world(seed, tell)
        with bug.plant():
            how = _objection(world.run)
        events += world.events
        if how:
            objection = _objection(lambda: _get_past(bug.world(seed), world.now_us))  # noqa: B023  (called at once)
            if objection:
                raise FalseAlarm(f"{bug.name}: seed {seed} fails without the bug, too: {objection}")
            return Catch(how, seed, events, 0.0)
    return Catch("", 0, events, 0.0)


def _get_past(world: World, moment_us: int) -> None:
    """A moment of the chaos; what comes later is judged at the end of the whole run."""
    if moment_us + PAST_IT_US >= world.knobs.chaos_us:
        world.run()
        return
    world.begin()
    world.run_until(moment_us + PAST_IT_US)


def _play(bug: Bug, tell: Tell | None) -> Catch:
    story = bug.story
    assert story is not None, "a bug with a script"
    stage = Stage(tell)
    with bug.plant():
        how = _objection(lambda: story(stage))
    clean = Stage()
    objection = _objection(lambda: story(clean))
    if objection:
        raise FalseAlarm(f"{bug.name}: its script fails without the bug, too: {objection}")
    return Catch(how, 0, stage.world.events, 0.0)


def _objection(run: Callable[[], None]) -> str:
    """What the checks or the code itself say against this run; empty when it passes."""
    try:
        run()
    except Violation as error:
        return f"check: {_first_line(error)}"
    except AssertionError as error:
        return f"invariant: {_first_line(error)}"
    except Corruption as error:
        return f"corruption: {error.message}"
    return ""


def _first_line(error: AssertionError) -> str:
    return str(error).partition("\n")[0]


def run_all(words: list[str], first_seed: int | None = None, *, trace: bool = False) -> int:
    """All bugs, or those whose names hold one of the words; one line each.

    Exit code 1 when one went unseen or was caught for nothing.
    """
    chosen = [bug for name, bug in BUGS.items() if not words or any(word in name for word in words)]
    caught = 0
    for bug in chosen:
        try:
            catch = run_bug(bug, first_seed, print if trace else None)
        except FalseAlarm as alarm:
            print(f"FALSE   {alarm}", flush=True)
            continue
        caught += bool(catch.how)
        where = f"seed {catch.seed}" if BUGS[bug.name].story is None else "script"
        how = catch.how or f"NO_NODE NOTICES. {bug.wrong}; this breaks: {bug.breaks}"
        print(
            f"{'caught' if catch.how else 'MISSED':7} {bug.name:45} {where:>9} {catch.events:>8} events"
            f" {catch.seconds:6.2f} s  {how if not catch.how else how[:TEXT_MAX]}",
            flush=True,
        )
    print(f"caught {caught} of {len(chosen)}")
    return 0 if caught == len(chosen) else 1


__all__ = [
    "BUGS",
    "Catch",
    "FalseAlarm",
    "consensus",
    "data",
    "digests",
    "disk",
    "leases",
    "pools",
    "membership",
    "reads",
    "run_all",
    "run_bug",
    "store",
    "takes",
    "users",
]
