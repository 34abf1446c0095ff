"""Decides whether a run of the last release's tests is red. As a plugin of pytest, it records their outcomes."""

import json
import tomllib

import pytest

PREFIX = "tests/contract/"
DIFFERENCES = "tests/released/differences.toml"
OUTCOMES = "outcomes.json"


def read_differences(folder):
    return tomllib.loads((folder / DIFFERENCES).read_text())


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report, config):
    """A listed difference is not printed as a failure, so that the output shows only the failures that matter."""
    test = {report.nodeid.removeprefix(PREFIX)}
    if report.failed and any(named_by(entry, test) for entry in read_differences(config.invocation_params.dir)):
        return "differed", "d", "DIFFERED"
    return None


def pytest_terminal_summary(terminalreporter, config):
    """Writes the outcomes into the folder in which pytest was started. With xdist, only its controller has them all."""

    def tests(*kinds):
        return [report.nodeid.removeprefix(PREFIX) for kind in kinds for report in terminalreporter.getreports(kind)]

    if not hasattr(config, "workerinput"):
        outcomes = [tests("passed"), tests("failed", "error", "differed")]
        (config.invocation_params.dir / OUTCOMES).write_text(json.dumps(outcomes))


def read_outcomes(folder):
    """The tests that have passed, and those that have failed. One that failed only in its teardown has failed."""
    path = folder / OUTCOMES
    passed, failed = map(set, json.loads(path.read_text()) if path.exists() else ((), ()))
    return passed - failed, failed


def named_by(entry, tests):
    return {test for test in tests if test == entry or test.startswith(f"{entry}[")}


def problems(*, exit_code, tests, passed, failed, differences):
    """Why the run is red, one line for each reason.

    `tests` are all tests of the release, also those that this run has left out. `exit_code` is that of pytest.
    """
    found = []
    if exit_code != (1 if failed else 0):
        found.append(f"pytest did not run the tests to their end: exit code {exit_code}")
    if not passed and not failed:
        found.append("no test has run")
    unexpected = set(failed)
    for entry, wrong_result in differences.items():
        named = named_by(entry, tests)
        unexpected -= named
        if not named:
            found.append(f"{entry} is no test of the release: correct it in {DIFFERENCES}")
        elif named <= passed:
            found.append(f"{entry} no longer differs: remove it from {DIFFERENCES}")
        elif not (isinstance(wrong_result, str) and wrong_result.strip()):
            found.append(f"{entry} lacks the wrong result that was corrected: add it in {DIFFERENCES}")
    return found + [f"{test} passed with the release, and fails today" for test in sorted(unexpected)]
