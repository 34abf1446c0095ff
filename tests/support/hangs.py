"""A test that hangs fails, with its name and the stacks of all threads.

Each phase has a limit: the setup, the test itself, and the teardown. At the limit, an alarm raises a failure in the
main thread, so that fixtures are cleaned up and logs are reported. If that does not stop the test, the process exits.
A file can set its own limit as PHASE_S_MAX. Long tests have none unless they are marked `integration`.
"""

import faulthandler
import os
from contextlib import contextmanager
from signal import SIGALRM, alarm, signal  # Tests replace these in their module.
from typing import Iterator

import pytest

from tests.support.tiers import tier_of

# These only stop what hangs: with 30 other programs on two cores, tests that take 20 s alone take 100.
PHASE_S_MAX = {"quick": 120, "slow": 600, "long": 0}
PROCESSES_PHASE_S_MAX = {"quick": 240, "slow": 240, "long": 600}
# What tools/ci.mk runs with a low priority can get a few percent of a core for minutes. With this factor, a slow test
# may take as long as all of CI.
LOW_PRIORITY_FACTOR = 3
UNWINDING_S = 60
"""How long a test may take to stop after its alarm, and how long its threads may delay the exit of pytest."""

terminal = pytest.StashKey[int]()
has_hung = pytest.StashKey[bool]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--hang-after",
        type=int,
        metavar="SECONDS",
        help="fail a test whose setup, call or teardown takes longer; 0 is no limit (default: by its tier)",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.stash[terminal] = os.dup(2)  # What pytest captures is lost if the process exits.
    if getattr(config.option, "maxworkerrestart", "") is None:
        config.option.maxworkerrestart = "0"  # With `--dist loadfile`, each new worker would repeat the test.


def pytest_unconfigure(config: pytest.Config) -> None:
    if config.stash.get(has_hung, False):  # The interpreter would wait for a thread that still hangs.
        faulthandler.dump_traceback_later(unwinding_s(config), exit=True, file=config.stash[terminal])
    elif terminal in config.stash:
        os.close(config.stash[terminal])


def pytest_enter_pdb(config: pytest.Config) -> None:
    config.option.hang_after = 0
    alarm(0)  # pytest cancels the timer of faulthandler itself.


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item):
    with deadline(item):
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item):
    with deadline(item):
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item):
    with deadline(item):
        return (yield)


def limit_s(item: pytest.Item, markers: set[str]) -> int:
    """The limit of each phase, or 0 for none."""
    if item.config.option.hang_after is not None:
        return item.config.option.hang_after
    seconds = (PROCESSES_PHASE_S_MAX if "integration" in markers else PHASE_S_MAX)[tier_of(markers)]
    if seconds:
        seconds = getattr(item.module, "PHASE_S_MAX", seconds)
    return seconds * LOW_PRIORITY_FACTOR if os.nice(0) > 0 else seconds


def unwinding_s(config: pytest.Config) -> int:
    return min(UNWINDING_S, config.option.hang_after or UNWINDING_S)


@contextmanager
def deadline(item: pytest.Item) -> Iterator[None]:
    """Limits one phase. The alarm must not interrupt pytest itself, between the phases."""
    config = item.config
    markers = {marker.name for marker in item.iter_markers()}
    seconds = limit_s(item, markers)
    if not seconds:
        yield
        return
    message = f"{item.nodeid} hangs: it did not finish within {seconds} s"
    is_late = False

    def on_alarm(_signal: int, _frame: object) -> None:
        nonlocal is_late
        is_late = True
        config.stash[has_hung] = True
        os.write(config.stash[terminal], f"\n{message}\n".encode(errors="backslashreplace"))
        faulthandler.dump_traceback(config.stash[terminal])
        pytest.fail(message)

    # An exit would leave the containers and daemons of a long test behind.
    may_exit = "long" not in markers
    previous = signal(SIGALRM, on_alarm)
    alarm(seconds)
    if may_exit:  # This timer needs neither the main thread nor the GIL. It replaces that of `faulthandler_timeout`.
        faulthandler.dump_traceback_later(seconds + unwinding_s(config), exit=True, file=config.stash[terminal])
    try:
        yield
    finally:
        alarm(0)
        signal(SIGALRM, previous)
        if may_exit:
            faulthandler.cancel_dump_traceback_later()
    if is_late:  # An event loop or the test has swallowed the failure.
        pytest.fail(message)
