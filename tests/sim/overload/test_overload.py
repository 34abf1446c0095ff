"""The promises about overload hold, and each rule that they need is missed when it is taken out."""

import pytest

from raftkv.client.sansio import write_window
from raftkv.server.replica import answer_weights, write_queue
from tests.sim.networks.scenario import Broken
from tests.sim.overload.scenario import CASES, Scenario
from tests.support.cases import first_in_ci

pytestmark = pytest.mark.plain_build


@pytest.mark.parametrize(
    ("load", "kind", "clients"),
    first_in_ci(
        [
            ("gather", "transactions", 1),
            ("gather", "puts", 1),
            ("flood", "transactions", 20),
            ("retries", "transactions", 1),
            ("burst", "transactions", 1),
            ("burst", "puts", 1),
            ("pause", "puts", 1),
            ("failover", "puts", 1),
            ("far", "puts", 1),
            ("slow disks", "puts", 1),
        ],
        4,
    ),
)
def test_the_promises_hold(load, kind, clients):
    Scenario(CASES.index((load, kind, clients))).run()


@pytest.mark.long
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(12541800, id="old writes arrive together with new ones"),
        pytest.param(12541928, id="the end of a distant flood"),
        pytest.param(12544844, id="large entries between small ones"),
        pytest.param(764332348, id="a burst that begins with large entries"),
    ],
)
def test_writes_are_given_up_neither_too_late_nor_too_early(seed):
    Scenario(seed).run()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2 * len(CASES)))
def test_the_promises_hold_in_all_cases(seed):
    Scenario(seed).run()


@pytest.mark.long
@pytest.mark.parametrize(
    ("promise", "case", "change"),
    [
        ("goodput|certain", ("far flood", "transactions", 1), (write_window, "must_shed", lambda *_: False)),
        ("goodput|certain", ("threads", "transactions", 1), (write_queue, "must_shed", lambda *_: False)),
        ("goodput", ("gather", "transactions", 1), (answer_weights, "OF_UNKNOWN_COST", frozenset())),
        ("held back", ("tenfold", "transactions", 20), (write_window.WriteWindow, "on_excess", lambda *_: None)),
        ("patient", ("burst", "puts", 1), (write_window, "must_shed", lambda waited, left, *_: left < waited)),
    ],
)
def test_a_missing_rule_is_caught(monkeypatch, promise, case, change):
    monkeypatch.setattr(*change)
    with pytest.raises(Broken, match=f"^({promise}):"):
        Scenario(CASES.index(case)).run()


@pytest.mark.long
def test_a_leader_that_proposes_writes_whose_time_is_nearly_over_is_caught(monkeypatch):
    take = write_queue.WriteQueue.pop_entry

    def pop_in_order(self, now_ms, commit_latency_ms):
        deadlines = [group.deadline_ms for group in self._groups]
        for group in self._groups:
            group.deadline_ms = 1 << 62
        taken = take(self, now_ms, commit_latency_ms)
        for group, deadline_ms in zip([*taken, *self._groups], deadlines, strict=True):
            group.deadline_ms = deadline_ms
        return taken

    monkeypatch.setattr(write_queue.WriteQueue, "pop_entry", pop_in_order)
    monkeypatch.setattr(write_queue.WriteQueue, "shed", lambda *_: None)
    with pytest.raises(Broken, match=r"^goodput:"):
        Scenario(CASES.index(("threads", "transactions", 1))).run()
