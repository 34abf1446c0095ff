"""Groups wait for a leader in portions, each until its client has given up or its deadline has passed."""

from raftkv.common.limits import Limits
from raftkv.errors import NotLeader
from raftkv.server.replica.groups import Group
from raftkv.server.replica.leader_wait import GROUPS_PER_STEP, LeaderWait
from raftkv.wire.commands import failure
from tests.unit.server.replica.response_sinks import ResponseRecorder, put_group

MANY = GROUPS_PER_STEP + 10


class Waiting:
    """Many groups at one member that knows a leader; they `come_back` while there is no way to it."""

    def __init__(self, *, come_back: bool) -> None:
        self.come_back = come_back
        self.submitted = 0
        self.leader_wait = LeaderWait(Limits(), self.submit)
        for _ in range(MANY):
            assert self.leader_wait.keeps(put_group(ResponseRecorder(), "k"), failure(NotLeader()))

    def submit(self, group: Group) -> None:
        self.submitted += 1
        if self.come_back:
            assert self.leader_wait.keeps(group, failure(NotLeader()))


def test_each_group_is_submitted_once() -> None:
    waiting = Waiting(come_back=False)
    for expected in (GROUPS_PER_STEP, MANY, MANY):
        waiting.leader_wait.submit_again(0)
        assert waiting.submitted == expected
    assert (len(waiting.leader_wait), waiting.leader_wait.size_bytes) == (0, 0)


def test_groups_that_fail_again_wait_for_the_next_step() -> None:
    waiting = Waiting(come_back=True)
    waiting.leader_wait.submit_again(0)
    assert waiting.submitted == GROUPS_PER_STEP
    assert len(waiting.leader_wait) == MANY


def test_a_group_whose_deadline_has_passed_is_not_submitted() -> None:
    submitted: list[Group] = []
    leader_wait, late, sink = LeaderWait(Limits(), submitted.append), ResponseRecorder(), ResponseRecorder()
    for recorder, deadline_ms in ((late, 100), (sink, 200)):
        assert leader_wait.keeps(put_group(recorder, "k", deadline_ms=deadline_ms), failure(NotLeader()))
    leader_wait.submit_again(100)
    assert [group.sink for group in submitted] == [sink]
    assert [(error.code, error.may_have_happened) for error in late.errors] == [("deadline_exceeded", False)]
