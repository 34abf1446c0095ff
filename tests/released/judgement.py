"""Decides whether today's product keeps the last release's manual. As a plugin of pytest, it records the outcomes.

A *check* is a test of that release, or a name of its reference. breaks.toml lists those that may fail.
"""

import json
import re
import tomllib

import pytest

PREFIX = "tests/contract/"
BREAKS = "tests/released/breaks.toml"
OUTCOMES = "outcomes.json"


def read_breaks(folder):
    """For each listed check, the upgrade step that it names."""
    return {check: step for step, checks in tomllib.loads((folder / BREAKS).read_text()).items() for check in checks}


def read_steps(changelog):
    """The bold beginnings of the upgrade steps in the newest section of a changelog."""
    newest = changelog.split("\n## ")[1]
    steps = newest.partition("\n### Upgrade steps\n")[2].partition("\n### ")[0]
    return {" ".join(step.split()) for step in re.findall(r"^- \*\*(.+?),?\*\*", steps, re.MULTILINE | re.DOTALL)}


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report, config):
    """A listed break is not printed as a failure, so that the output shows only the failures that matter."""
    test = {report.nodeid.removeprefix(PREFIX)}
    if report.failed and any(named_by(entry, test) for entry in read_breaks(config.invocation_params.dir)):
        return "broken", "b", "BROKEN"
    return None


def pytest_terminal_summary(terminalreporter, config):
    """Writes the outcomes into the folder in which pytest was started. With xdist, only its controller has them all."""

    def tests(*kinds):
        return [report.nodeid.removeprefix(PREFIX) for kind in kinds for report in terminalreporter.getreports(kind)]

    if not hasattr(config, "workerinput"):
        outcomes = [tests("passed"), tests("failed", "error", "broken")]
        (config.invocation_params.dir / OUTCOMES).write_text(json.dumps(outcomes))


def read_outcomes(folder):
    """The tests that have passed, and those that have failed. One that failed only in its teardown has failed."""
    path = folder / OUTCOMES
    passed, failed = map(set, json.loads(path.read_text()) if path.exists() else ((), ()))
    return passed - failed, failed


def named_by(entry, checks):
    return {check for check in checks if check == entry or check.startswith(f"{entry}[")}


def problems_of_pytest(*, exit_code, passed, failed):
    """Why the outcomes of a run prove nothing, one line for each reason."""
    found = []
    if exit_code != (1 if failed else 0):
        found.append(f"pytest did not run the tests to their end: exit code {exit_code}")
    if not passed and not failed:
        found.append("no test has run")
    return found


def problems(*, checks, passed, failed, breaks, steps):
    """Where the failures differ from the listed breaks, one line for each.

    `checks` are all checks of the release, also those that this run has left out.
    """
    found, unexpected = [], set(failed)
    for entry, step in breaks.items():
        named = named_by(entry, checks)
        unexpected -= named
        if not named:
            found.append(f"{entry} is no test or name of the release: correct it in {BREAKS}")
        elif named <= passed:
            found.append(f"{entry} is no longer broken: remove it from {BREAKS}")
        elif step not in steps:
            found.append(f"{entry} names the step {step!r}, which the changelog lacks")
    return found + [f"{check} worked with the release, and is broken today" for check in sorted(unexpected)]
