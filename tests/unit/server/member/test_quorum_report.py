"""The lines in the log about a lost quorum."""

from typing import Any, cast

import pytest

from raftkv.server.member.quorum_report import LOST_SECONDS, QuorumReporter
from raftkv.server.raft.messages import Configuration


class FakeRaft:
    """The parts of Raft that the reporter uses."""

    configuration = Configuration(frozenset({1, 2, 3}))
    leader = 2
    present = frozenset({1, 2, 3})

    def has_quorum_contact(self) -> bool:
        return len(self.present) > 1

    def present_members(self) -> frozenset[int]:
        return self.present


def test_a_lost_quorum_is_logged_once_with_the_silent_members(caplog: pytest.LogCaptureFixture) -> None:
    raft, clock = FakeRaft(), [0.0]
    reporter = QuorumReporter(cast(Any, raft), lambda: {1: "n1", 2: "n2", 3: "n3"}, lambda: clock[0])
    reporter.report_changes()
    raft.leader, raft.present = 0, frozenset({1, 3})
    clock[0] += 10 * LOST_SECONDS
    reporter.report_changes()
    assert caplog.messages == [], "an election that takes long is no lost quorum"
    raft.present = frozenset({1})
    for _ in range(3):
        clock[0] += LOST_SECONDS
        reporter.report_changes()
    (lost,) = caplog.messages
    assert "No answer from n2, n3" in lost
    raft.leader, raft.present = 3, frozenset({1, 3})
    for _ in range(2):
        reporter.report_changes()
    assert [message.partition(":")[0] for message in caplog.messages[1:]] == ["the quorum is back"]
