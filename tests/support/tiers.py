"""The three tiers of tests, and the option `--tier` that selects among them.

    quick    no marker: `make test`, which is `pytest` without arguments
    slow     over a tenth of a second, or needs more than the extra `test`: CI
    long     too slow for CI: `make release-check`

A test has its own markers and those of its place in MARKERS_OF_PATH. pyproject.toml describes each marker.
"""

from collections import Counter
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
TIERS = ("quick", "slow", "long")

# The nearest entry counts. A run does not import the files of a later tier, so they may import what it lacks.
MARKERS_OF_PATH = {
    "browser": ("slow",),
    "contract/processes": ("slow", "integration"),
    "differential": ("slow",),
    "etcd_clients": ("slow",),
    "integration": ("slow", "integration"),
    "jepsen": ("slow",),
    "monitoring": ("slow",),
    "properties": ("slow",),
    "pytorch": ("slow", "integration"),
    "sim": ("slow",),
    "e2e": ("long",),
    "frameworks": ("long", "integration"),
    "installs": ("long",),
    "kubernetes": ("long",),
    "orchestrators": ("long",),
    "slurm": ("long", "integration"),
    "pytorch/test_torchft.py": ("long", "integration"),  # It needs a second torch, for the oldest Python.
    "systemd": ("long",),
    "upgrade": ("long",),
    "integration/test_kill.py": (),  # It has the killed leader of `make test`, and marks its other tests itself.
    # These units use real disks or sockets, other projects' libraries, or simulated fleets.
    "unit/integrations": ("slow",),
    "unit/jepsen_like": ("slow",),
    "unit/jobs/fleet": ("slow",),
    "unit/server/protocols/etcd": ("slow",),
    "unit/server/storage": ("slow",),
    "unit/server/store/keyspace": ("slow",),
    "unit/server/transport": ("slow",),
    "unit/torch": ("slow",),
    # CI repeats these on the newest Python.
    "contract/client": ("interpreter",),
    "unit/api": ("interpreter",),
    "unit/client": ("interpreter",),
    "unit/client/recipes": (),
    "unit/client/test_call_outcomes.py": (),
    "unit/common": ("interpreter",),
    "unit/wire": ("interpreter",),
}

# These files have few tests and take long. xdist would start them last, and its other workers would then be idle.
FIRST_FILES = (
    "contract/processes/test_merge_platform.py",
    "integration/test_celery.py",
    "integration/test_chaos.py",
    "integration/test_flipped_bits.py",
    "integration/test_runners.py",
    "pytorch/test_docs.py",
    "pytorch/test_outages.py",
    "pytorch/test_sequences.py",
)

# As many as there are cores on a small machine, because each worker collects all tests.
QUICK_WORKERS = 2
COSTS_SHOWN = 10
MORE = "`make test-all` adds lint, types, the slow tests, simulations, real processes, etcd, PyTorch and the manual."

is_default_run = pytest.StashKey[bool]()


def tier_of(markers) -> str:
    return "long" if "long" in markers else "slow" if "slow" in markers else "quick"


@cache
def markers_of(path: Path) -> tuple[str, ...]:
    """Those that every test of this file has because of its place."""
    if TESTS not in path.parents:
        return ()
    return MARKERS_OF_PATH.get(path.relative_to(TESTS).as_posix(), markers_of(path.parent))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        action="append",
        choices=TIERS,
        help="run the tests of this tier; can be repeated (default: quick; all with a path, -m, or in a subfolder)",
    )
    parser.addoption(
        "--timed",
        action="store_true",
        help="run only the tests that take the fixture is_timed, and let them assert their bounds on time",
    )


@pytest.hookimpl(tryfirst=True)  # before xdist reads its options
def pytest_cmdline_main(config: pytest.Config) -> None:
    """`pytest` without a selection is `make test`."""
    option = config.option
    if option.tier or option.timed or option.markexpr or config.args_source != pytest.Config.ArgsSource.TESTPATHS:
        return
    option.tier = ["quick"]
    if hasattr(config, "workerinput"):  # a worker of xdist parses the same arguments, and must not start workers
        return
    if not (option.keyword or option.collectonly or getattr(option, "lf", False)):
        config.stash[is_default_run] = True
        option.costs = option.costs or COSTS_SHOWN
    if getattr(option, "numprocesses", 0) is None and not option.usepdb and option.capture != "no":
        option.numprocesses, option.dist = QUICK_WORKERS, "loadfile"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Importing all tests takes each worker many seconds, and needs packages that the extra `test` does not have."""
    last = max(map(TIERS.index, config.option.tier or TIERS))
    if TIERS.index(tier_of(markers_of(collection_path))) <= last:
        return None
    has_exceptions = any(name.startswith(f"{collection_path.relative_to(TESTS)}/") for name in MARKERS_OF_PATH)
    return None if has_exceptions else True


def pytest_itemcollected(item: pytest.Item) -> None:
    for marker in markers_of(item.path):
        item.add_marker(marker)


def is_selected(item: pytest.Item) -> bool:
    option = item.config.option
    if option.timed and "is_timed" not in item.fixturenames:
        return False
    return not option.tier or tier_of({marker.name for marker in item.iter_markers()}) in option.tier


@pytest.hookimpl(trylast=True)  # after -m and -k have deselected tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    keep_only(is_selected, items, config)
    if hasattr(config, "workerinput"):
        # With --no-loadscope-reorder, xdist keeps this order. Its own has the files with the most tests first, too.
        counts, first = Counter(item.path for item in items), {TESTS / name for name in FIRST_FILES}
        rank = {path: (path not in first, -count, str(path)) for path, count in counts.items()}
        items.sort(key=lambda item: rank[item.path])


def keep_only(condition, items: list[pytest.Item], config: pytest.Config) -> None:
    """Deselect the other tests."""
    kept, deselected = [], []
    for item in items:
        (kept if condition(item) else deselected).append(item)
    items[:] = kept
    config.hook.pytest_deselected(items=deselected)


@pytest.fixture(scope="session")
def is_timed(pytestconfig: pytest.Config) -> bool:
    """Whether the test may assert a bound on wall-clock or CPU time. That is so only in `make bench-bounds`."""
    return pytestconfig.option.timed


@pytest.hookimpl(wrapper=True, tryfirst=True)  # so that this line follows pytest's own summary
def pytest_sessionfinish(session: pytest.Session):
    result = yield
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter and session.config.stash.get(is_default_run, False):
        has_passed = session.exitstatus == pytest.ExitCode.OK
        verdict = "The quick tests passed." if has_passed else "The quick tests FAILED."
        if session.exitstatus == pytest.ExitCode.INTERRUPTED and not session.testsfailed:
            verdict = "The quick tests were interrupted."
        reporter.write_line(f"{verdict} {MORE}", green=has_passed, red=not has_passed)
    return result
