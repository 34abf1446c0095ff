"""Queues and jobs (raftkv.recipes): no item is lost or done twice, although workers return items, stop, and lose their sessions.

Half of the clients put items, half work. A worker acknowledges its item, returns it, or abandons it. After healing the
rest is worked off, and every acknowledged item must have been acknowledged by exactly one worker. Workers write under the
guard of their claims, also when they have lost them. Some jobs are cancelled.
"""

import asyncio
import random
from contextlib import suppress
from typing import Any, Awaitable, ClassVar, Final, Sequence, TypeAlias

from raftkv import AsyncClaim, AsyncJobClaim, AsyncJobs, AsyncQueue
from raftkv.errors import RaftKVError
from raftkv_jepsen.checkers.queues import ACKNOWLEDGE, CANCEL, CLAIM, PUT, WRITE, check_queue
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import FAIL, OK, Operation
from raftkv_jepsen.workloads.base import Workload

TTL_S: Final = 2.0
DRAIN_S: Final = 30.0
WAITING_MAX: Final = 60
"""More items than this are not put, so that the rest can be worked off in time."""
LATE_WRITES: Final = 0.2
"""So many workers try to write after they have given up their claim."""
CANCELLED: Final = 0.1
ATTEMPTS: Final = 1_000
"""Of a job: as good as unlimited."""

Queue: TypeAlias = AsyncQueue | AsyncJobs
Claim: TypeAlias = AsyncClaim | AsyncJobClaim


def value_of(claim: Claim) -> str:
    """What was put: an item's value, or a job's id."""
    return claim.value.decode() if isinstance(claim, AsyncClaim) else claim.id


class Queues(Workload):
    """One queue for all."""

    name: ClassVar[str] = "queue"
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._queues: dict[int, Queue] = {}
        self._waiting = 0
        """Items that are put and not acknowledged, as far as is known."""

    def _queue(self, process: int, client: Client) -> Queue:
        if process not in self._queues:
            self._queues[process] = self.open(client)
        return self._queues[process]

    def open(self, client: Client) -> Queue:
        """The queue, for a worker or for a client that puts items."""
        return client.recipes.queue(self.key, ttl=TTL_S)

    @property
    def key(self) -> str:
        """Of the one object."""
        return f"{self.name}/0"

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        queue = self._queue(process, client)
        if process % 2:
            await self._work(process, queue, draw)
        elif self._waiting < WAITING_MAX:
            await self._put(process, queue)

    async def _put(self, process: int, queue: Queue) -> str:
        value = str(self.fresh_value())
        put = Operation(process, PUT, self.key, value)
        call = queue.put(value) if isinstance(queue, AsyncQueue) else queue.submit("x", job_id=value, attempts=ATTEMPTS)
        await self.context.recorder.perform(put, call, result=lambda _: None)
        self._waiting += put.outcome != FAIL
        return value

    async def _claim(self, operation: Operation, queue: Queue, timeout_s: float) -> Claim | None:
        call: Awaitable[Claim] = queue.claim(timeout_s)
        return await self.context.recorder.perform(operation, call, result=lambda claim: [value_of(claim), claim.token])

    async def _work(self, process: int, queue: Queue, draw: random.Random) -> None:
        claim = await self._claim(Operation(process, CLAIM, self.key), queue, 0.5)
        if claim is None:
            return
        await asyncio.sleep(draw.uniform(0, 0.1))
        await self._write(process, claim)
        lot = draw.random()
        if lot < 0.75:
            await self._acknowledge(process, claim)
        elif lot < 0.9:
            with suppress(RaftKVError):  # the claim was lost: another worker has the item
                await claim.nack()
        else:
            await self._walk_away(process)
        if draw.random() < LATE_WRITES:
            await self._write(process, claim)

    async def _write(self, process: int, claim: Claim) -> None:
        operation = Operation(process, WRITE, self.key, value_of(claim))
        call = claim.guard().put(f"written/{value_of(claim)}", str(claim.token))
        await self.context.recorder.perform(operation, call, result=lambda _: claim.token)

    async def _acknowledge(self, process: int, claim: Claim) -> None:
        operation = Operation(process, ACKNOWLEDGE, self.key, value_of(claim))
        call = claim.ack() if isinstance(claim, AsyncClaim) else claim.complete("done")
        await self.context.recorder.perform(operation, call, result=lambda _: claim.token)
        self._waiting -= operation.outcome == OK

    async def _walk_away(self, process: int) -> None:
        """Abandons the item as a failed worker would, but faster: its session ends, and the item is given to another worker."""
        queue = self._queues.pop(process)
        with suppress(RaftKVError):  # the session expires by itself
            await queue.close()

    async def finish(self) -> None:
        """Works off the rest. The queue is empty when one claim found nothing for longer than a claim without an owner lasts.

        Several short claims would not prove that: a busy cluster may need longer for the answer to each of them.
        """
        client, process = self.clients[0], self.first_process
        for other in list(self._queues):
            await self._walk_away(other)
        queue = self._queue(process, client)
        loop = asyncio.get_running_loop()
        deadline, is_drained = loop.time() + DRAIN_S, False
        while loop.time() < deadline and not is_drained:
            operation = Operation(process, CLAIM, self.key)
            claim = await self._claim(operation, queue, 2 * TTL_S)
            if claim is not None:
                await self._acknowledge(process, claim)
            is_drained = operation.outcome == FAIL and "not_acquired" in operation.error
        drained = Operation(process, "drained", self.key, outcome=OK)
        now_ns = self.context.recorder.now_ns()
        if is_drained:
            self.context.recorder.record_observation(drained, now_ns, now_ns)
        else:
            self.context.problems.append(f"{self.name}: not worked off {DRAIN_S:g} s after healing")
        await self._walk_away(process)

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_queue(operations)]


class Jobs(Queues):
    """raftkv.recipes.jobs: items are jobs. Acknowledging completes a job, returning it allows another attempt."""

    name: ClassVar[str] = "jobs"

    def open(self, client: Client) -> AsyncJobs:
        """The jobs, for a worker or a submitter."""
        return client.recipes.jobs(self.key, ttl=TTL_S)

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        if process % 2 or draw.random() > CANCELLED:
            await super().step(process, client, draw)
            return
        jobs = self.open(client)
        value = await self._put(process, jobs)
        await asyncio.sleep(draw.uniform(0, 0.2))  # perhaps somebody works on it
        cancel = Operation(process, CANCEL, self.key, value)
        await self.context.recorder.perform(cancel, jobs.cancel(value), result=lambda _: None)
        self._waiting -= cancel.outcome == OK
