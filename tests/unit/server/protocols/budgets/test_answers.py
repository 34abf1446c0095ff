"""The budget for large answers: who is counted, who is disconnected, and who may build a long list."""

import asyncio

import pytest

from raftkv.common.limits import MIB
from raftkv.errors import Overloaded
from raftkv.server.protocols.budgets import answers as answer_budget
from raftkv.server.protocols.budgets.answers import READ_BYTES_MIN, AnswerBudget, AnswerHolder, ListPermit
from tests.support.waiting import eventually


class Holder(AnswerHolder):
    def __init__(self, budget: AnswerBudget, size_bytes: int) -> None:
        self.left_bytes = size_bytes
        self.has_ended = False
        budget.hold(self, size_bytes)

    @property
    def unread_bytes(self) -> int:
        return self.left_bytes

    def end_unread(self) -> None:
        self.left_bytes, self.has_ended = 0, True


async def test_room_returns_when_answers_are_read_or_dropped() -> None:
    budget = AnswerBudget(100)
    one, other = Holder(budget, 60), Holder(budget, 60)
    assert not budget.has_room()
    one.left_bytes = 10
    await eventually(budget.has_room, deadline_s=10)
    budget.hold(one, 60)
    one.left_bytes = 70
    assert not budget.has_room()
    del other
    await eventually(budget.has_room, deadline_s=10)


async def test_a_client_that_does_not_read_is_disconnected_when_others_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer_budget, "STALL_S", 0.02)
    budget = AnswerBudget(8 * MIB)
    stalled, slow = Holder(budget, 5 * MIB), Holder(budget, 500 * MIB)

    async def read_slowly() -> None:
        while not stalled.has_ended:
            slow.left_bytes -= READ_BYTES_MIN
            await asyncio.sleep(0.001)
        slow.left_bytes = 0

    await asyncio.gather(read_slowly(), eventually(budget.has_room, deadline_s=10))
    assert (stalled.has_ended, slow.has_ended) == (True, False)


async def test_lists_are_built_one_after_the_other_however_they_end() -> None:
    budget, started = AnswerBudget(100), []
    permit = budget.take_permit()
    assert permit is not None
    for number in range(3):

        def start(permit: ListPermit, number: int = number) -> None:
            started.append(number)  # the call was cancelled: nobody keeps the permit

        budget.wait_for_permit(start)
    await asyncio.sleep(0)
    assert started == []
    assert budget.take_permit() is None
    permit.built_bytes = 80
    assert budget.has_room()
    assert not budget.has_room_for_list(), "a quarter is left to shorter answers"
    del permit
    async with asyncio.timeout(10):
        while budget.take_permit() is None:
            await asyncio.sleep(0)
    assert started == [0, 1, 2]


def test_a_list_is_refused_if_it_can_never_fit_or_memory_is_short() -> None:
    budget = AnswerBudget(200 * MIB)
    assert budget.refusal_of_list(149 * MIB) is None
    assert "150 MiB" in budget.refusal_of_list(150 * MIB).text
    budget.shortage = lambda: Overloaded("short of memory")
    assert budget.refusal_of_list(MIB) is None
    assert "short of memory" in budget.refusal_of_list(20 * MIB).text
