"""A follower knows when it is far behind."""

from raftkv.server.raft.messages import AppendEntries
from raftkv.server.raft.replication import on_append_entries
from raftkv.server.replica.apply_lag import PERIOD_MS, ApplyLag
from tests.unit.server.replica.minicluster import MiniCluster


def test_only_a_follower_that_lacks_announced_entries_reports_itself():
    cluster = MiniCluster()
    leader = cluster.elect()
    behind, current = cluster.followers()
    raft, last_index = behind.raft, behind.raft.log.last_index
    on_append_entries(raft, AppendEntries(raft.term, raft.leader, raft.node_id, last_index, raft.term, 1_000, []))
    cluster.pass_time(3 * PERIOD_MS)
    assert [member.service.is_slow_follower for member in (leader, current, behind)] == [False, False, True]


def test_a_lag_counts_only_while_it_exceeds_a_period():
    raft = MiniCluster().elect().raft
    lag, seen = ApplyLag(raft), []
    for announced, applied in [(10_000, 0), (20_000, 10_000), (20_000, 19_999), (30_000, 20_000)]:
        raft.leader_commit_index = announced
        raft.ticks += PERIOD_MS // raft.config.tick_ms
        lag.tick(applied)
        seen.append(lag.is_behind)
    assert seen == [False, False, True, False]
