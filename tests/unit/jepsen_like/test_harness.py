"""The parts of the harness that need no cluster: recorder, crash points, packet queue, report, names."""

import asyncio
import re
import struct
import time
from pathlib import Path
from typing import Any, Awaitable

import pytest

from raftkv.server.wal.disk import RealDisk, RealFile
from raftkv_jepsen.checkers.verdict import INVALID, VALID, Verdict
from raftkv_jepsen.clients.base import ClientError
from raftkv_jepsen.history import (
    FAIL,
    INFO,
    NEVER_NS,
    OK,
    Fault,
    HistoryWriter,
    Operation,
    read_faults,
    read_operations,
)
from raftkv_jepsen.machines import netem
from raftkv_jepsen.main import main, options_of, parser
from raftkv_jepsen.nemesis import catalogue as faults
from raftkv_jepsen.nemesis import clocks
from raftkv_jepsen.options import Options
from raftkv_jepsen.recorder import Recorder
from raftkv_jepsen.report import plots
from raftkv_jepsen.report.figures import Figures
from raftkv_jepsen.report.page import page
from raftkv_jepsen.runner import Result
from raftkv_jepsen.selftest import CASES
from raftkv_jepsen.testbuild import bugs, clock, crashpoints
from raftkv_jepsen.workloads import catalogue as workloads

S = 1_000_000_000


async def answered(answer: Any) -> Any:
    if isinstance(answer, Exception):
        raise answer
    return answer


def performed(path: Path, function: str, call: Awaitable[Any]) -> Operation:
    history = HistoryWriter(path / "history.jsonl")
    operation = Operation(1, function, "register/0", 5)
    asyncio.run(run_one(Recorder(history), operation, call))
    history.close()
    (read_back,) = read_operations((path / "history.jsonl").read_text().splitlines())
    assert (read_back.outcome, read_back.result) == (operation.outcome, operation.result)
    return operation


async def run_one(recorder: Recorder, operation: Operation, call: Awaitable[Any]) -> None:
    await recorder.perform(operation, call)


@pytest.mark.parametrize(
    ("function", "answer", "outcome"),
    [
        ("write", 7, OK),
        ("write", ClientError("refused", may_have_happened=False), FAIL),
        ("write", ClientError("lost", may_have_happened=True), INFO),
        ("read", ClientError("lost", may_have_happened=True), FAIL),
    ],
)
def test_outcomes_follow_the_client(tmp_path, function, answer, outcome):
    operation = performed(tmp_path, function, answered(answer))
    assert operation.outcome == outcome
    assert (operation.completed_ns == NEVER_NS) == (outcome == INFO)


def test_faults_come_back_from_the_file(tmp_path):
    history = HistoryWriter(tmp_path / "history.jsonl")
    first = history.fault_began("pause", "n1", 5)
    history.fault_began("kill", "n2", 6)
    history.fault_ended(first, 9)
    history.close()
    found = read_faults((tmp_path / "history.jsonl").read_text().splitlines())
    assert [(fault.name, fault.began_ns, fault.ended_ns) for fault in found] == [("pause", 5, 9), ("kill", 6, NEVER_NS)]


# Crash points.


@pytest.fixture
def deaths(monkeypatch):
    """Records the calls instead of ending the process, and restores the product's method."""
    found: list[str] = []
    monkeypatch.setattr(crashpoints, "kill_self", lambda: found.append("dead"))
    monkeypatch.setattr(RealFile, "pwritev", RealFile.pwritev)
    return found


@pytest.mark.parametrize("point", sorted(crashpoints.POINTS))
def test_every_point_is_a_step_of_the_product(point):
    owner, name, most = crashpoints._STEPS[point.rpartition(".")[0]]
    assert callable(getattr(owner, name))
    assert 0 < most <= crashpoints.POINTS[point]


def test_a_point_kills_at_its_time_and_not_before(tmp_path, deaths):
    crashpoints.arm("log.write.before:3")
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    for number in range(2):
        file.pwritev([b"ab"], 2 * number)
    assert not deaths
    file.pwritev([b"ab"], 4)
    assert deaths == ["dead"]


def test_a_torn_write_leaves_its_beginning(tmp_path, monkeypatch, deaths):
    class Died(Exception):
        pass

    def kill_self() -> None:
        raise Died

    monkeypatch.setattr(crashpoints, "kill_self", kill_self)
    crashpoints.arm("log.write.torn:1")
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    with pytest.raises(Died):
        file.pwritev([b"0123", b"456789"], 0)
    assert (tmp_path / "file").read_bytes() == b"012345"


@pytest.mark.parametrize("wanted", ["nowhere.before:1", "log.write.sideways:1", "log.write.before:x"])
def test_unknown_points_are_refused(wanted):
    with pytest.raises((KeyError, ValueError)):
        crashpoints.arm(wanted)


# The netlink protocol of the packet queue.


def test_packets_are_read_from_netlink_messages():
    attributes = [
        netem.attribute(netem.PACKET_HEADER, struct.pack(">IHB", 42, 0x800, 3)),
        netem.attribute(netem.PAYLOAD, b"hello"),
    ]
    data = netem.message(netem.PACKET, *attributes) + netem.message(netem.CONFIG)
    assert list(netem.packets(data)) == [(42, b"hello")]
    assert list(netem.packets(b"")) == []


# The report.


def made_up(tmp_path: Path, word: str) -> Result:
    operations = [
        Operation(1, "write", "register/0", 1, OK, 2, 0, 1 * S),
        Operation(2, "read", "register/0", None, OK, 9, 2 * S, 3 * S, node="<n1>"),
        Operation(1, "write", "register/0", 3, INFO, None, 4 * S, NEVER_NS, error="lost & gone"),
        Operation(2, "write", "register/0", 4, OK, 5, 7 * S, 8 * S),
    ]
    result = Result(Options(out=tmp_path), operations=operations, ended_ns=10 * S)
    verdict = Verdict("register: linearizable register")
    if word == INVALID:
        verdict.fail("no order explains it <script>", operations[:2])
    result.verdicts = [verdict]
    history = HistoryWriter(tmp_path / "history.jsonl")
    history.fault_ended(history.fault_began("kill-all", "all", 3 * S), 6 * S)
    history.close()
    result.faults, result.skipped = history.faults, {"clock-jump": "libfaketime is not installed"}
    return result


@pytest.mark.parametrize("word", [VALID, INVALID])
def test_the_page_is_complete_and_self_contained(tmp_path, word):
    text = page(made_up(tmp_path, word))
    assert word in text
    assert not re.search(r"(src|href)=|<script|@import|url\(", text)
    assert text.count("<svg") == text.count("</svg>") == (3 if word == INVALID else 2)
    assert "libfaketime is not installed" in text
    assert "kill-all" in text


def test_overlapping_faults_use_lanes():
    faults_ = [Fault("kill-leader", "n1", 10 * S, 12 * S), Fault("pause", "n2", 11 * S, 60 * S)]
    axes = plots.Axes(100, 0, 1)
    assert plots.lanes_of(faults_, axes, names=True) == [0, 1]
    assert plots.lanes_of([faults_[0], Fault("pause", "n2", 50 * S, 60 * S)], axes, names=True) == [0, 0]
    few = plots.latency_plot(Figures([], faults_, 100 * S))
    assert few.count(">kill-leader</text>") == few.count(">pause</text>") == 1
    many = [Fault("partition-minority", f"n{n}", 10 * S + n, 11 * S) for n in range(40)]
    crowded = plots.latency_plot(Figures([], many, 1000 * S))
    assert ">partition-minority</text>" not in crowded
    assert crowded.count("<title>partition-minority") == 40, "hovering tells"


def test_figures_of_a_fault(tmp_path):
    result = made_up(tmp_path, VALID)
    assert result.line() == (
        "valid: 4 operations (3 ok, 0 refused, 1 unknown), 1 faults, longest unavailability 7.00 s"
    )
    (row,) = result.figures.under_faults()
    assert (row.name, row.times, row.gap_s, row.unknown) == ("kill-all", 1, 7.0, 1)
    assert Figures([], [], 5 * S).longest_gap_s == 5.0


# Names.


def test_names_are_unique_and_chosen_by_name_and_group():
    names = [kind.name for kind in faults.KINDS]
    assert len(set(names) | set(faults.GROUPS)) >= len(names)
    assert len(set(names)) == len(names)
    assert faults.chosen(["none"]) == []
    assert {kind.group for kind in faults.chosen(["power", "churn"])} == {"power", "membership"}
    assert len(faults.chosen(["all"])) == len(names)
    with pytest.raises(ValueError, match="no fault"):
        faults.chosen(["earthquake"])
    with pytest.raises(ValueError, match="no workload"):
        workloads.chosen(["nothing"])


def test_every_fault_workload_and_option_is_described(project, capsys):
    assert main(["--list"]) == 0
    listed = capsys.readouterr().out.splitlines()
    for name in [*(kind.name for kind in faults.KINDS), *workloads.WORKLOADS, *workloads.ALIASES]:
        assert any(re.search(rf"(^\w+ +|, ){name}(, | +).*\w", line) for line in listed), name
    assert [action.option_strings for action in parser()._actions if not action.help] == []
    text = (project / "docs/contributing/fault-testing.md").read_text()
    assert [group for group in faults.GROUPS if f"`{group}`" not in text] == []


def test_aliases_on_the_command_line():
    assert workloads.chosen(["barriers", "double-barriers"]) == workloads.chosen(["gates", "rendezvous"])
    assert workloads.chosen(["torch-rendezvous"]) == workloads.chosen(["ranks"])
    assert parser().parse_args(["--compare", "grpc"]) == parser().parse_args(["--beside", "door"])


def test_every_planted_bug_has_its_case():
    assert {case.bug for case in CASES} == bugs.BUGS.keys() | bugs.CLIENT_BUGS.keys()


def test_options_are_checked():
    options = options_of(parser().parse_args(["--time", "5", "--nemesis", "kill,pause", "--seed", "9"]))
    assert (options.time_s, options.nemesis, options.seed) == (5.0, ("kill", "pause"), 9)
    with pytest.raises(ValueError, match="above 0"):
        options_of(parser().parse_args(["--time", "0"]))


# Clocks.


def test_the_test_build_changes_only_the_wall_clock(tmp_path):
    file = tmp_path / "clock"
    file.write_text("+3600")
    moved = clock.MovedClock(file)
    assert 3500 < moved.time() - time.time() < 3700
    file.write_text("half a numb")
    moved._read_at = 0.0
    assert 3500 < moved.time() - time.time() < 3700, "what is half written does not count"
    file.write_text("-60")
    moved._read_at = 0.0
    assert -70 < moved.time() - time.time() < -50


@pytest.mark.parametrize(("trial", "works"), [(clocks.TRIAL, True), ("raise OSError(22)", False)])
def test_a_clock_library_that_breaks_sleep_is_not_used(tmp_path, monkeypatch, trial, works):
    monkeypatch.setattr(clocks, "TRIAL", trial)
    monkeypatch.setattr(clocks, "LIBRARIES", (str(tmp_path),))
    monkeypatch.setattr(clocks, "environment", lambda library, file: {})
    assert bool(clocks.find_library()) is works
