"""Puts each test into exactly one suite, and gives it the marker of that name: `pytest -m quick`.

A test belongs to the suite of its folder, unless one of these markers says otherwise:

    slow     takes more than half a second, or needs a tool beyond the extra `test`, so it is not in `make test`
    quick    belongs to `make test`, although its folder does not
    timed    asserts a bound on time, so it is also `long`; the fixture `is_timed` gives a test such a variant

`long` is independent of the suite, except that no long test is quick. pyproject.toml describes each suite.
"""

from collections import Counter
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]

# The suites that can have tests in each folder. The first one is that of a test without a marker. If that is `quick`,
# the second one takes its slow and long tests.
SUITES_OF_FOLDER = {
    **dict.fromkeys(("unit", "paper", "scenarios", "tidy"), ("quick", "slow_units")),
    **dict.fromkeys(("contract/cli", "contract/client", "contract/recipes"), ("quick", "slow_units")),
    "contract/processes": ("processes", "quick", "timed"),
    "compatibility": ("quick", "slow_units", "old_data"),
    "properties": ("quick", "simulations"),
    "sim": ("simulations", "quick"),
    "differential": ("simulations",),
    "integration": ("processes", "quick", "timed"),
    **dict.fromkeys(("jepsen", "etcd_clients", "monitoring", "browser"), ("processes",)),
    **{name: (name,) for name in ("pytorch", "e2e", "systemd", "kubernetes", "installs", "orchestrators", "upgrade")},
}
SUITES = {suite for suites in SUITES_OF_FOLDER.values() for suite in suites}

# Markers of whole folders, for the runs on another Python. The first folder that contains the test counts.
MARKER_OF_FOLDER = {
    "contract/recipes": "recipes",
    "contract/client": "interpreter",
    "unit/client/recipes": "recipes",
    "unit/client": "interpreter",
    "unit/common": "interpreter",
    "unit/server/replica": "interpreter",
    "unit/wire": "interpreter",
}

# These files have few tests and take long. xdist would start them last, and its other workers would then be idle.
FIRST_FILES = ("test_chaos.py", "test_celery.py")

# One more than there are cores on a small machine: some tests wait more than they compute.
QUICK_WORKERS = 3
MORE = "`make test-all` adds lint, types, the slow tests, faults on real processes, etcd, PyTorch and the manual."

is_default_run = pytest.StashKey[bool]()


def folder_of(path: Path) -> str:
    """The folder below tests/ that decides the suites of this path. Those of tests/contract differ from each other."""
    parts = path.relative_to(TESTS).parts
    return "/".join(parts[: 2 if parts[0] == "contract" else 1])


def suites_of(path: Path) -> tuple[str, ...]:
    """The suites of the folder that contains this path."""
    folder = folder_of(path)
    if folder not in SUITES_OF_FOLDER:
        raise pytest.UsageError(f"tests/{folder} belongs to no suite: add it to tests/support/tiers.py")
    return SUITES_OF_FOLDER[folder]


def suite_of(path: Path, markers: set[str]) -> str:
    """The suite of a test in that file, with these markers of its own."""
    suites = suites_of(path)
    if "timed" in markers:
        return "timed"
    if "quick" in markers:
        return "quick"
    if suites[0] == "quick" and "integration" in markers:
        return "old_data"
    return suites[1] if suites[0] == "quick" and markers & {"slow", "long"} else suites[0]


@cache
def may_hold(path: Path, suite: str) -> bool:
    """Whether a file or a folder can have tests of a suite. This is decided without importing it."""
    suites = suites_of(path)
    if suite == "quick" and suite in suites[1:] and path.match("test_*.py"):
        return "pytest.mark.quick" in path.read_text(encoding="utf-8")
    return suite in suites


@cache
def marker_of(path: Path) -> str | None:
    return next((marker for folder, marker in MARKER_OF_FOLDER.items() if path.is_relative_to(TESTS / folder)), None)


@pytest.hookimpl(tryfirst=True)  # before xdist reads its options
def pytest_cmdline_main(config: pytest.Config) -> None:
    """`pytest` without a path and without -m is `make test`."""
    option = config.option
    if option.markexpr or config.args_source != pytest.Config.ArgsSource.TESTPATHS:
        return
    option.markexpr = "quick"
    if hasattr(config, "workerinput"):  # a worker of xdist parses the same arguments, and must not start workers
        return
    config.stash[is_default_run] = not (option.keyword or option.collectonly or getattr(option, "lf", False))
    if getattr(option, "numprocesses", 0) is None and not option.usepdb and option.capture != "no":
        option.numprocesses, option.dist = QUICK_WORKERS, "loadfile"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With `-m SUITE` or `-m "SUITE and ..."`, files without a test of that suite are not imported.

    Importing all tests takes each worker many seconds, and needs packages that the extra `test` does not have.
    """
    suite = config.option.markexpr.partition(" and ")[0]
    if suite not in SUITES or " or " in config.option.markexpr or TESTS not in collection_path.parents:
        return None
    is_known = folder_of(collection_path) in SUITES_OF_FOLDER
    return True if is_known and not may_hold(collection_path, suite) else None


def pytest_itemcollected(item: pytest.Item) -> None:
    markers = {marker.name for marker in item.iter_markers()}
    suite = suite_of(item.path, markers)
    if not may_hold(item.path, suite) or (suite == "quick" and "long" in markers):
        raise pytest.UsageError(f"the markers of {item.nodeid} do not fit the suite {suite}: see tests/support/tiers.py")
    item.add_marker(suite)
    if suite == "timed":
        item.add_marker("long")
    if marker := marker_of(item.path):
        item.add_marker(marker)


@pytest.hookimpl(trylast=True)  # after -m has deselected tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """In the suite `processes`, FIRST_FILES begin. The others follow as in xdist, those with the most tests first."""
    if config.option.markexpr.startswith("processes"):
        counts = Counter(item.path for item in items)
        items.sort(key=lambda item: (item.path.name not in FIRST_FILES, -counts[item.path], item.path))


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
