"""Reads share rounds, wait for apply, and end exactly once; a context is never used twice."""

from raftkv.errors import DeadlineExceeded, NotLeader
from raftkv.server.replica.reads import PendingReads
from tests.unit.server.replica.response_sinks import ResponseRecorder, get_group


def test_concurrent_reads_share_a_round_and_later_ones_the_next():
    reads, sink = PendingReads(first_context=70), ResponseRecorder()
    early = [get_group(sink, "a"), get_group(sink, "b")]
    for group in early:
        reads.add(group)
    assert reads.start_round(now_ms=0) == 70
    late = get_group(sink, "c")
    reads.add(late)
    assert reads.start_round(now_ms=0) == 0, "one round at a time"
    reads.on_confirmed(70, index=9)
    assert reads.start_round(now_ms=0) == 71
    assert reads.pop_ready(applied_index=8)[0] == []
    assert reads.pop_ready(applied_index=9)[0] == early


def test_no_round_without_reads():
    assert PendingReads().start_round(now_ms=0) == 0


def test_an_answer_to_an_abandoned_round_is_not_taken_for_the_new_one() -> None:
    reads, sink = PendingReads(), ResponseRecorder()
    reads.add(get_group(sink, "a"))
    abandoned = reads.start_round(now_ms=0)
    reads.retry_round(now_ms=499, after_ms=500)
    assert reads.start_round(now_ms=499) == 0
    reads.retry_round(now_ms=500, after_ms=500)
    current = reads.start_round(now_ms=500)
    assert current != abandoned
    assert not reads.on_confirmed(abandoned, index=1)
    assert reads.pop_ready(applied_index=100)[0] == []
    assert reads.on_confirmed(current, index=2)
    assert len(reads.pop_ready(applied_index=100)[0]) == 1


def test_a_failed_round_refuses_its_reads_and_only_those() -> None:
    reads, sink, other = PendingReads(), ResponseRecorder(), ResponseRecorder()
    reads.add(get_group(sink, "a"))
    context = reads.start_round(now_ms=0)
    reads.add(get_group(other, "b"))
    reads.on_failed(context, NotLeader())
    assert [type(error) for error in sink.errors] == [NotLeader]
    assert other.ends == 0
    assert reads.pending_commands == 1


def test_without_a_leader_unconfirmed_reads_end_and_confirmed_ones_are_answered():
    reads, confirmed, waiting, new = PendingReads(), ResponseRecorder(), ResponseRecorder(), ResponseRecorder()
    reads.add(get_group(confirmed, "a"))
    reads.on_confirmed(reads.start_round(now_ms=0), index=3)
    reads.add(get_group(waiting, "b"))
    reads.start_round(now_ms=0)
    reads.add(get_group(new, "c"))
    reads.fail_unconfirmed(NotLeader())
    assert (waiting.ends, new.ends, confirmed.ends) == (1, 1, 0)
    assert len(reads.pop_ready(applied_index=3)[0]) == 1
    assert reads.pending_commands == 0


def test_deadlines_end_reads_at_every_stage() -> None:
    reads, sink = PendingReads(), ResponseRecorder()
    reads.add(get_group(sink, "confirmed", deadline_ms=10))
    reads.on_confirmed(reads.start_round(now_ms=0), index=99)
    reads.add(get_group(sink, "in-round", deadline_ms=10))
    reads.start_round(now_ms=0)
    reads.add(get_group(sink, "new", deadline_ms=10))
    reads.expire(now_ms=9)
    assert sink.ends == 0
    reads.expire(now_ms=10)
    assert [type(error) for error in sink.errors] == [DeadlineExceeded] * 3
    assert not any(error.may_have_happened for error in sink.errors)
    assert reads.pop_ready(applied_index=100)[0] == []
    assert reads.pending_commands == 0
