"""`pytest --resume=FILE` adds each test that passes to the file, and leaves out those that are in it already."""

import json
from pathlib import Path

import pytest

from tests.support.tiers import keep_only


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", type=Path, metavar="FILE", help="record passed tests there, and do not repeat them")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.resume:
        config.pluginmanager.register(PassedTests(config))


class PassedTests:
    """The file has one line of JSON for each test, so a line that a crash has cut names no other test."""

    def __init__(self, config: pytest.Config) -> None:
        self.file = config.option.resume.absolute()
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.earlier = set(self.file.read_text().splitlines()) if self.file.exists() else set()
        self.is_worker = hasattr(config, "workerinput")
        self.has_selected = False  # A selection that matches no test stays an error.
        self.before_teardown = set()

    @pytest.hookimpl(wrapper=True)  # after every other selection
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        yield
        self.has_selected = bool(items)
        if self.is_worker:
            config.workeroutput["has_selected"] = self.has_selected
        keep_only(lambda item: json.dumps(item.nodeid) not in self.earlier, items, config)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node) -> None:
        self.has_selected |= getattr(node, "workeroutput", {}).get("has_selected", False)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self.is_worker or not report.passed:
            return
        if report.when == "call":
            self.before_teardown.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self.before_teardown:  # fixtures assert, too
            with self.file.open("a") as file:
                print(json.dumps(report.nodeid), file=file)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.has_selected and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
