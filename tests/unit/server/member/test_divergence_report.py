"""Reports of members whose stores differ, and refused reads on a member that stops."""

import logging
from typing import Any

import pytest

from raftkv.server.member.divergence_report import DivergenceReporter
from raftkv.server.raft.effects import PeerDigest
from raftkv.server.replica.digests import Digests

MEMBERS: list[dict[str, Any]] = [{"id": 1, "name": "n1"}, {"id": 2, "name": "n2"}]
WORDS = "the store of member n2 differs: its digest at index 5 is 000000ff, that of this member is 00000007"


class FakeRaft:
    """The attributes of Raft that the reporter uses."""

    is_leader = True


def reporter() -> tuple[DivergenceReporter, Digests, FakeRaft]:
    raft, digests = FakeRaft(), Digests(8, 5, 7)
    return DivergenceReporter(raft, digests, lambda: MEMBERS), digests, raft


def test_a_difference_is_logged_once_and_stays_in_the_status(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    made, digests, _ = reporter()
    made.report_changes()
    assert (caplog.messages, made.errors()) == ([], [])
    digests.on_peer_digest(PeerDigest(2, 5, 0xFF, agreed=False))
    for _ in range(3):
        made.report_changes()
    assert caplog.messages == [f"{WORDS}; a quorum decides which of them stops"]
    assert made.errors() == [f"diverged: {WORDS}"]
    digests.on_peer_digest(PeerDigest(2, 5, 7, agreed=False))
    made.report_changes()
    assert caplog.messages[1:] == ["the store of member n2 matches this member's store again"]
    assert made.errors() == []


def test_only_the_leader_reports_differences(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    made, digests, raft = reporter()
    digests.on_peer_digest(PeerDigest(2, 5, 0xFF, agreed=False))
    made.report_changes()
    raft.is_leader = False
    made.report_changes()
    assert made.errors() == []
    assert len(caplog.messages) == 1, "it does not know whether they agree again"
