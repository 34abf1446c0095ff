"""Lets a coroutine await the answer to one command."""

import asyncio
from typing import Callable, Sequence

from raftkv.common.units import Milliseconds
from raftkv.server.replica.groups import SINK_READY, Group
from raftkv.wire.commands import FAILED, Answer, Command, error_of
from raftkv.wire.identity import MEMBER


class AnswerWaiter:
    """Receives the answer to one command, which is submitted as a batch (Group) of one.

    It implements replica.groups.ResponseSink.
    """

    sink_state = SINK_READY

    def __init__(self) -> None:
        self._answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

    async def answer(self) -> Answer:
        """Wait for the answer. Raises RaftKVError if the command has failed."""
        answer = await self._answered
        if answer[0] == FAILED:
            raise error_of(answer)
        return answer

    async def answer_or_failure(self) -> Answer:
        return await self._answered

    @property
    def is_done(self) -> bool:
        """Whether the answer is known, or the coroutine was cancelled."""
        return self._answered.done()

    def set_answer(self, answer: Answer) -> None:
        if not self._answered.done():
            self._answered.set_result(answer)

    def on_answers(self, group: Group, answers: Sequence[Answer]) -> None:
        self.set_answer(answers[0])


async def ask(
    submit: Callable[[Group], None], command: Command, deadline_ms: Milliseconds, size_bytes: int = 0
) -> Answer:
    """Submit a command as the member itself and await the answer.

    `submit` is a method of Service. Raises RaftKVError.
    """
    waiter = AnswerWaiter()
    submit(Group(waiter, [0], [command], size_bytes=size_bytes, deadline_ms=deadline_ms, caller=MEMBER))
    return await waiter.answer()
