"""Which member counts as slow. tests/sim/slow has whole clusters."""

import msgpack
import pytest

from raftkv.server.replica.slowness import CPU, LINK, PING, PONG, Report, Slowness
from tests.unit.server.raft.solo import Solo


class Member:
    """Member 1 of three. The others send it these reports."""

    def __init__(self, *reports):
        self.now_ms, self.cpu_ms, self.reports, self.sent = 1, 0, reports, []
        self.solo = Solo()
        self.slowness = Slowness(self.solo.raft, lambda *probe: self.sent.append(probe))

    def run(self, seconds, gap_ms=25, cpu_ms=1):
        """Returns each result that it had meanwhile, once."""
        found = []
        for _ in range(seconds * 1000 // gap_ms):
            self.now_ms, self.cpu_ms = self.now_ms + gap_ms, self.cpu_ms + cpu_ms
            for peer, report in enumerate(self.reports, start=2):
                self.slowness.on_probe(peer, msgpack.packb([PING, 0, b"", list(report)]), self.now_ms)
            self.slowness.tick(self.now_ms, self.cpu_ms)
            found.append(self.slowness.report.slow)
        return list(dict.fromkeys(found))


@pytest.mark.parametrize("reports", [(Report(), Report()), (Report(),), ()], ids=["new", "mixed", "0.6.0"])
def test_a_starved_member_is_slow_until_it_recovers(reports):
    member = Member(*reports)
    assert member.run(15, gap_ms=600) == ["", CPU]
    assert member.run(12) == [CPU, ""]


def test_a_member_is_not_slow_without_a_faster_majority():
    assert Member(Report(), Report(cpu_ms=100)).run(60, gap_ms=600) == [""]


@pytest.mark.parametrize(("left", "expected"), [([], ["", CPU]), ([Report()], ["", CPU]), ([Report(cpu_ms=200)], [""])])
def test_members_that_have_failed_or_were_rolled_back_are_left_out_of_the_comparison(left, expected):
    member = Member(Report(), Report())
    member.run(1)
    member.reports = left
    assert member.run(60, gap_ms=600) == expected


@pytest.mark.parametrize(("leader_link_ms", "expected"), [(0, LINK), (2_000, "")])
def test_late_answers_of_the_leader_alone_show_a_slow_link_unless_all_its_answers_are_late(leader_link_ms, expected):
    member = Member(Report(link_ms=leader_link_ms), Report())
    member.solo.step(member.solo.heartbeat(1))
    for _ in range(15):
        member.run(1)
        for peer, round_trip_ms in ((2, 2_000), (3, 1)):
            member.slowness.on_probe(peer, msgpack.packb([PONG, member.now_ms - round_trip_ms, False]), member.now_ms)
    assert member.slowness.report.slow == expected


@pytest.mark.parametrize(("queued_ms", "expected"), [(120, ""), (130, LINK)])
def test_a_thin_inbound_link_is_named_once_the_leader_s_writes_cannot_explain_its_delay(queued_ms, expected):
    member = Member(Report(), Report())
    member.solo.step(member.solo.heartbeat(1))
    for delay_ms in (0, *[queued_ms] * 15):  # The idle link shows the distance.
        member.run(1)
        for peer, round_trip_ms in ((2, 1 + delay_ms), (3, 1)):
            member.slowness.on_probe(peer, msgpack.packb([PONG, member.now_ms - round_trip_ms, False]), member.now_ms)
    assert member.slowness.report.slow == expected


def test_a_busy_member_is_not_slow():
    assert Member(Report(), Report()).run(60, gap_ms=600, cpu_ms=150) == [""]


def test_a_single_pause_is_not_slowness():
    member = Member(Report(), Report())
    assert member.run(1) + member.run(60, gap_ms=60_000) + member.run(15) == ["", "", ""]


@pytest.mark.parametrize(("others_ms", "limit_ms"), [(0, 2_000), (1_000, 4_000), (60_000, 6_000)])
def test_a_save_of_several_syncs_is_no_stall_if_another_member_is_as_slow(others_ms, limit_ms):
    member = Member(Report(last_sync_ms=others_ms), Report())  # The third has just started.
    member.run(1)
    assert member.slowness.stall_ms_max(2_000) == limit_ms


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", *map(msgpack.packb, (7, [9, 0], [PING, 0, b"", ["a"]], [1, 0, True]))]
)
def test_an_unknown_probe_is_ignored(payload):
    member = Member()
    member.slowness.on_probe(2, payload, 1)
    assert (member.sent, list(member.slowness.reports())) == ([], [1])


def test_a_report_may_have_more_fields():
    member = Member((*Report(disk_ms=7), "of a later version"))
    member.run(1)
    assert member.slowness.reports()[2] == Report(disk_ms=7)
