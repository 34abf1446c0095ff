"""`pytest --costs=N` prints the N test functions that took the most CPU time, each with all its cases and fixtures."""

import os
from collections import Counter

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=int, default=0, metavar="N", help="print the N most expensive test functions")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Costs())


def used_cpu_s() -> float:
    """The CPU time of this process and its finished children. Members from the fork server are not among them."""
    return sum(os.times()[:4])


class Costs:
    """The process that runs a test adds the time to its reports. With xdist, another process sums them."""

    def __init__(self) -> None:
        self.reported_s = 0.0
        self.cpu_s, self.wall_s, self.cases = Counter(), Counter(), Counter()

    def pytest_runtest_logstart(self) -> None:
        self.reported_s = used_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        before_s, self.reported_s = self.reported_s, used_cpu_s()
        report.cpu_s = self.reported_s - before_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        function = report.nodeid.partition("[")[0]
        self.cpu_s[function] += getattr(report, "cpu_s", 0)  # xdist itself reports a worker that has crashed
        self.wall_s[function] += report.duration
        self.cases[function] += report.when == "setup"

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        if top := self.cpu_s.most_common(config.option.costs):
            terminalreporter.section(f"the most expensive tests, of {self.cpu_s.total():.0f} s of CPU time")
            terminalreporter.write_line("CPU s  wall s  cases")
            for name, cpu_s in top:
                terminalreporter.write_line(f"{cpu_s:5.1f}  {self.wall_s[name]:6.1f}  {self.cases[name]:5}  {name}")
