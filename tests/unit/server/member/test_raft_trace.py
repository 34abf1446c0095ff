"""An operator who follows an election, rejected entries or a snapshot in the debug log finds the figures that explain
them.
"""

import logging

import pytest

from raftkv.errors import LeadershipLost, NotLeader
from raftkv.server.member.loop import PeerNetwork, _log_dropped_write
from raftkv.server.member.raft_trace import log_decisions
from raftkv.server.replica.groups import Group
from tests.unit.server.raft.cluster import TIMEOUT, Cluster, Disk
from tests.unit.server.raft.solo import entries_of

NAMES = {1: "n1", 2: "n2", 3: "n3"}


class LoggedCluster(Cluster):
    """Members 1 to 3 with logs given by the terms of their entries; every line says which member wrote it."""

    def __init__(self, caplog, *terms):
        self.caplog, self.lines = caplog, []
        super().__init__(3)
        for name, node in self.nodes.items():
            node.config.trace = self.trace_of(name)
            if name <= len(terms):
                node.disk = Disk(node.disk.configuration, entries=entries_of(terms[name - 1]))
                node.disk.hard_state.term = 1
            node.start()

    def trace_of(self, name):
        trace = log_decisions(lambda: NAMES)

        def note_lines(text, **values):
            trace(text, **values)
            self.lines += [f"n{name} {record.message}" for record in self.caplog.records]
            self.caplog.clear()

        return note_lines


@pytest.fixture(autouse=True)
def _debug(caplog):
    caplog.set_level(logging.DEBUG, "raftkv")


def test_an_election_with_a_refused_vote_and_rejected_entries(caplog):
    cluster = LoggedCluster(caplog, [1, 1, 1], [1, 1, 1], [1])
    for _ in range(TIMEOUT + 2):
        cluster[3].tick()
    cluster.settle()
    assert cluster.lines[:2] == [
        "n3 asking n1, n2 for a pre-vote in term 2, last entry 1 (term 1)",
        "n3 pre_candidate in term 1: vote none, last entry 1 (term 1), commit index 0, voters n1, n2, n3",
    ]
    assert (
        "n1 refused a pre-vote to n3 for term 2, last entry 1 (term 1): this member is in term 1 with vote none,"
        " leader none, last entry 3 (term 1)"
    ) in cluster.lines
    assert "n3 n1 refused a pre-vote in term 1" in cluster.lines

    cluster.elect(1)
    assert "n2 granted a vote to n1 in term 2" in cluster.lines
    assert "n1 leader in term 2: vote n1, last entry 4 (term 2), commit index 0, voters n1, n2, n3" in cluster.lines
    rejected = "n3 rejected entries of n1 in term 2: no match for the one before them, index 3;"
    assert f"{rejected} last entry here 1 (term 1), the logs may agree up to 1 (term 1)" in cluster.lines
    assert "n1 n3 rejected entries after index 3 in term 2: the logs may agree up to 1 (term 1)" in cluster.lines


def test_a_vote_request_that_is_ignored_names_the_leader(caplog):
    cluster = LoggedCluster(caplog)
    cluster.elect(1)
    cluster.isolate(3)
    cluster.tick(2 * TIMEOUT)
    cluster.heal()
    cluster.lines.clear()
    while not cluster.lines:
        cluster[3].tick()
        cluster.settle()
    ignored = "ignored the pre-vote request of n3 for term 2 in term 1"
    assert f"n2 {ignored}: it had contact with n1 within the election timeout" in cluster.lines
    assert f"n1 {ignored}: it leads" in cluster.lines


def test_a_transfer_of_leadership(caplog):
    cluster = LoggedCluster(caplog)
    cluster.elect(1)
    cluster.elect(2)
    assert "n1 telling n2 to start an election: it has all entries of term 1" in cluster.lines
    assert "n2 n1 transfers leadership to this member in term 1" in cluster.lines


def test_a_snapshot_on_its_way(caplog):
    cluster = LoggedCluster(caplog)
    cluster.elect(1)
    cluster.isolate(3)
    cluster.write(b"a", b"b")
    cluster.nodes[1].compact(cluster[1].log.last_index)
    cluster.heal()
    cluster.lines.clear()
    cluster.tick_until(lambda: len(cluster.nodes[3].applied) == 3)
    first, *rest = [line for line in cluster.lines if "snapshot" in line]
    assert first.startswith("n1 sending the snapshot at index 3 (")
    assert first.endswith(" bytes) to n3 from byte 0")
    assert rest == ["n1 n3 installed the snapshot at index 3"]


def test_writes_that_are_forwarded_or_dropped(caplog):
    PeerNetwork(1).forward(7, 2, b"12345")
    group = Group(None, [0, 1], [[1], [2]], size_bytes=2, deadline_ms=0)
    _log_dropped_write(group, NotLeader())
    _log_dropped_write(group, LeadershipLost())
    assert [record.message.partition(": ")[0] for record in caplog.records] == [
        "no connection to forward request 7 (5 bytes) to the leader",
        "dropped a write of 2 commands",
        "dropped a write of 2 commands",
    ]
    assert caplog.messages[1].endswith("(it was not proposed)")
    assert caplog.messages[2].endswith("(the next leader may still commit it)")


def test_other_levels_write_nothing(caplog):
    caplog.set_level(logging.INFO, "raftkv.raft")
    cluster = LoggedCluster(caplog)
    cluster.elect(1)
    assert cluster.lines == []
