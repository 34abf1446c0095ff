"""The promises about slow members hold, and each rule that they need is missed when it is taken out."""

import pytest

from raftkv.client.sansio.endpoints import ClusterView
from raftkv.server.raft import election, sending_limit, state
from raftkv.server.replica import leader_transfer, lessor, slowness
from tests.sim.networks.scenario import Broken
from tests.sim.slow.scenario import CASES, Scenario
from tests.support.cases import first_in_ci

NEVER = 10**9


@pytest.mark.parametrize(
    ("fault", "whom", "strength_s"),
    first_in_ci(
        [
            ("starved", "leader", 0.6),
            ("starved", "all", 0.6),
            ("starved", "any leader", 0.3),
            ("starved", "second leader", 0.6),
            ("disk", "preferred", 0.3),
            ("disk", "all", 1.5),
            ("thin", "preferred", 8.0),
            ("thin", "leader", 1.6),
            ("thin", "all", 2.0),
            ("thin", "all", 8.0),
            ("late", "leader", 0.4),
            ("busy", "leader", 0.5),
            ("paused", "all", 15.0),
        ],
        4,
    ),
)
def test_the_promises_hold(fault, whom, strength_s):
    Scenario(CASES.index((fault, whom)), strength_s=strength_s).run()


def test_a_follower_does_not_blame_its_link_before_a_starved_leader_has_measured_itself():
    Scenario(144876240, case=("starved", "leader")).run()


def test_a_follower_does_not_blame_its_link_because_only_its_pings_meet_the_leader_s_writes():
    Scenario(582593756, case=("thin", "leader")).run()


def test_a_former_leader_does_not_blame_its_link_before_the_others_have_measured_theirs():
    Scenario(582593781, case=("thin", "all")).run()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4 * len(CASES)))
def test_the_promises_hold_over_the_range_of_strengths(seed):
    Scenario(seed).run()


@pytest.mark.long
@pytest.mark.plain_build
@pytest.mark.parametrize(
    ("promise", "case", "strength_s", "changes"),
    [
        ("expiry", ("starved", "leader"), 0.6, [(slowness, "CONFIRMATIONS", NEVER)]),
        ("expiry", ("starved", "all"), 0.6, [(lessor, "LONG_PAUSE_MS", 0)]),
        ("leader", ("starved", "any leader"), 0.3, [(leader_transfer, "PAUSE_MS_MAX", 10_000)]),
        ("leader", ("thin", "any leader"), 2.0, [(leader_transfer, "PAUSE_MS_MAX", 10_000)]),
        ("expiry|latency", ("starved", "second leader"), 0.6, [(leader_transfer, "PAUSE_MS_MIN", NEVER)]),
        ("leader|named", ("busy", "leader"), 0.5, [(slowness, "STARVED_SHARE", 0)]),
        ("leader|named", ("thin", "all"), 2.0, [(slowness, "PADDING_BYTES", NEVER)]),
        ("expiry|lease|latency", ("thin", "leader"), 10.0, [(sending_limit, "FIRST_LIMIT", NEVER)]),
        ("leaves", ("starved", "follower"), 0.6, [(ClusterView, "on_slow", lambda *_: None)]),
        ("elects", ("disk", "all"), 1.5, [(election, "SAVE_TIMEOUTS_MAX", 0), (state, "ELECTION_DOUBLINGS_MAX", 0)]),
    ],
)
def test_a_missing_rule_is_caught(monkeypatch, promise, case, strength_s, changes):
    for change in changes:
        monkeypatch.setattr(*change)
    with pytest.raises(Broken, match=f"^({promise}):"):
        Scenario(CASES.index(case), strength_s=strength_s).run()
