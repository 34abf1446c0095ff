"""The nemesis without a cluster: different nodes for simultaneous faults, healing in reverse order, and reports of
failures.
"""

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv_jepsen.checkers.verdict import INVALID, VALID
from raftkv_jepsen.history import HistoryWriter
from raftkv_jepsen.nemesis import context as arena_module
from raftkv_jepsen.nemesis import processes
from raftkv_jepsen.nemesis.context import FaultType, FaultUnavailable, Injection, NemesisContext, NoFreeNode
from raftkv_jepsen.nemesis.schedule import LONG_HOLD_S, Schedule
from raftkv_jepsen.recorder import Recorder


class FakeDaemon:
    exit_code = 9

    def log_text(self) -> str:
        return "first\nlast words\n"


class FakeNode:
    """A node that runs when it is started."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.running = True
        self.paused = False
        self.process = self.daemon = FakeDaemon()

    def start(self) -> None:
        self.running = True

    def kill(self) -> None:
        self.running = False

    def is_ready(self, timeout_s=0) -> bool:
        return self.running

    def http_get(self, path: str) -> tuple[int, str]:
        return (200, "ok") if self.running else (0, "gone")


class FakeCluster:
    def __init__(self) -> None:
        self.nodes = [FakeNode(f"n{number}") for number in (1, 2, 3)]

    def current_leader(self, among: Any = None) -> FakeNode | None:
        return self.nodes[0] if among is None or self.nodes[0] in among else None


class Writes:
    """Counts a write with each call, or none at all."""

    def __init__(self) -> None:
        self.count = 0
        self.go_on = True

    def __call__(self) -> int:
        self.count += 10 * self.go_on
        return self.count


@pytest.fixture
def history(tmp_path):
    history = HistoryWriter(tmp_path / "history.jsonl")
    yield history
    history.close()


def staged(tmp_path: Path, seed: int) -> NemesisContext:
    network: Any = SimpleNamespace()
    cluster: Any = FakeCluster()
    return NemesisContext(cluster, network, random.Random(seed), Writes(), lambda words: None, tmp_path)


@pytest.fixture
def context(tmp_path):
    return staged(tmp_path, 1)


def scheduled(context: NemesisContext, history: HistoryWriter, *kinds: FaultType) -> Schedule:
    return Schedule(context, kinds, Recorder(history), recovery_s=0.3)


def test_simultaneous_faults_have_different_nodes(context, monkeypatch):
    monkeypatch.setattr(arena_module, "KEEP_QUORUM", 0.0)
    assert len({context.claim_any().name for _ in range(3)}) == 3
    with pytest.raises(NoFreeNode):
        context.claim_any()
    context.busy.clear()
    context.claim_network()
    with pytest.raises(NoFreeNode):
        context.claim_network()
    context.claim_follower()
    with pytest.raises(NoFreeNode):
        context.claim_all()


def test_a_majority_is_left_when_that_is_wanted(context, monkeypatch):
    monkeypatch.setattr(arena_module, "KEEP_QUORUM", 1.0)
    context.claim_any()
    with pytest.raises(NoFreeNode):
        context.claim_any()


def test_a_kill_is_expected_and_a_crash_is_not(context):
    context.kill(context.nodes[0])
    context.nodes[1].kill()
    context.record_crashes()
    assert context.crashes == ["n2 ended with exit code 9: last words"]
    assert [node.running for node in context.nodes] == [False, True, True]
    context.start(context.nodes[0])
    assert not context.down


def test_faults_are_healed_in_reverse_order(context, history):
    healed: list[str] = []

    def kind(name: str) -> FaultType:
        return FaultType(name, "fake", lambda context: Injection("", lambda: healed.append(name)))

    schedule = scheduled(context, history, kind("a"), kind("b"))
    schedule._inject_some(2)
    order = [on[0].name for on in schedule._on]
    schedule.heal()
    assert healed == order[::-1]
    assert sorted(order) == ["a", "b"], "each once before any comes again"
    schedule.wait_healthy()
    assert schedule.recovery.word == VALID


def test_an_exclusive_fault_is_injected_alone(context, history):
    lonely = FaultType("lonely", "fake", lambda context: Injection("", lambda: None), alone=True)
    other = FaultType("other", "fake", lambda context: Injection("", lambda: None))
    schedule = scheduled(context, history, lonely, other)
    for _ in range(4):
        schedule._inject_some(3)
        names = [on[0].name for on in schedule._on]
        assert names == ["lonely"] or "lonely" not in names
        schedule.heal()


def test_a_slow_fault_is_held_long_and_alone_or_briefly_beside_others(context, history):
    slow = FaultType("slow", "fake", lambda context: Injection("", lambda: None), may_last=True)
    schedule = scheduled(context, history, slow, slow._replace(name="other", may_last=False))
    long, brief = set(), set()
    for _ in range(40):
        held = long if schedule._inject_some(2) == LONG_HOLD_S else brief
        held.add(tuple(on[0].name for on in schedule._on))
        schedule.heal()
    assert long == {("slow",)}
    assert brief >= {("slow", "other"), ("other", "slow")}


def test_unavailable_faults_are_skipped_with_their_reason(context, history):
    def cannot(context: NemesisContext) -> Injection:
        raise FaultUnavailable("no such tool")

    known = FaultType("known", "fake", cannot, lambda context: "it is Tuesday")
    found_out = FaultType("found out", "fake", cannot)
    schedule = scheduled(context, history, known, found_out)
    schedule._inject_some(1)
    assert schedule.skipped == {"known": "it is Tuesday", "found out": "no such tool"}
    context.is_raftkv = False
    own = FaultType("own", "fake", cannot, own=True)
    assert "raftkv's own" in scheduled(context, history, own).skipped["own"]


@pytest.mark.parametrize("broken", ["heal", "inject", "health"])
def test_a_cluster_that_does_not_recover_fails(context, history, broken):
    def fail() -> None:
        raise AssertionError("it does not come back")

    def inject(context: NemesisContext) -> Injection:
        if broken == "inject":
            fail()
        return Injection("", fail if broken == "heal" else lambda: None)

    schedule = scheduled(context, history, FaultType("stubborn", "fake", inject))
    if broken == "health":
        writes: Any = context.writes_ok
        writes.go_on = False
    schedule._inject_some(1)
    schedule.heal()
    schedule.wait_healthy()
    assert schedule.recovery.word == INVALID


@pytest.mark.parametrize(
    ("metrics", "words"),
    [
        ("raftkv_snapshot_received_bytes_total 4096\n", ("sent", "received")),
        ("raftkv_snapshot_received_bytes_total 0\n", ("might have sent", "might have received")),
    ],
)
def test_the_sender_or_receiver_of_a_snapshot_is_killed(tmp_path, monkeypatch, metrics, words):
    monkeypatch.setattr(processes, "SNAPSHOT_S", 0.05)
    monkeypatch.setattr(processes, "WRITES_AWAY", 1)
    monkeypatch.setattr(
        FakeNode, "http_get", lambda self, path, _timeout_s: (200, metrics if path == "/metrics" else "ok")
    )
    seen = set()
    for seed in range(12):
        context = staged(tmp_path, seed)
        injection = processes.kill_in_snapshot(context)
        (victim,) = [node for node in context.nodes if not node.running]
        assert injection.detail.startswith(f"{victim.name} while it ")
        is_sender = victim is context.nodes[0]
        assert words[0 if is_sender else 1] in injection.detail
        seen.add(is_sender)
        injection.heal()
        assert all(node.running for node in context.nodes)
    assert seen == {True, False}
