"""Queues and jobs (raftkv.client.recipes): no item is lost or done twice, although workers return items, stop, and lose
their sessions.

Half of the clients put items, half work. A worker acknowledges its item, returns it, or abandons it. After healing the
rest is worked off, and every acknowledged item must have been acknowledged by exactly one worker. Workers write under
the guard of their claims, also when they have lost them, and no two may rely on one item at once. Some jobs are
cancelled.
"""

import asyncio
import random
from collections.abc import Set
from contextlib import suppress
from typing import Any, Awaitable, ClassVar, Final, Sequence, TypeAlias

from raftkv import AsyncClaim, AsyncJobClaim, AsyncJobs, AsyncQueue, Job
from raftkv.errors import RaftKVError
from raftkv.jobs.model.job import RETURN_PAUSE_MAX_S, SUBMITTED
from raftkv_jepsen.checkers.locks import HOLD, check_exclusion
from raftkv_jepsen.checkers.queues import ACKNOWLEDGE, CANCEL, CLAIM, DRAINED, PUT, WRITE, check_queue
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import FAIL, OK, Operation
from raftkv_jepsen.workloads.base import Workload

TTL_S: Final = 2.0
DRAIN_S: Final = 30.0
DRAINERS: Final = 4
WAITING_MAX: Final = 60
"""No items are put while those that wait need this many claims, so that the rest can be worked off in time."""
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


def attempt_of(claim: Claim) -> float:
    """What all claims of one attempt have in common, and no other claim of the item."""
    if isinstance(claim, AsyncClaim) or claim.job.workers == 1:
        return claim.token
    return float(claim.job.history[-1]["when"])


async def is_empty(queue: Queue, besides: Set[str]) -> bool:
    """Whether no item is left, claimed or not, besides the jobs with these ids. Raises RaftKVError."""
    if isinstance(queue, AsyncQueue):
        return not await queue.length()
    return all(job.has_ended or job.id in besides for job in await queue.list())


async def delayed_jobs(queue: Queue) -> set[str]:
    """The ids of the jobs that were given back so many times in a row that they wait before they are queued again."""
    with suppress(RaftKVError):  # then no job gets more time
        if isinstance(queue, AsyncJobs):
            return {job.id for job in await queue.list() if job.state == SUBMITTED}
    return set()


class Queues(Workload):
    """One queue for all."""

    name: ClassVar[str] = "queue"
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})
    workers: ClassVar[int] = 1
    """Of each item."""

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
        elif self._waiting * self.workers < WAITING_MAX:
            await self._put(process, queue)

    async def _put(self, process: int, queue: Queue) -> str:
        value = str(self.fresh_value())
        put = Operation(process, PUT, self.key, value)
        priority = self.draw.randrange(3)
        call = (
            queue.put(value, priority=priority)
            if isinstance(queue, AsyncQueue)
            else queue.submit("x", job_id=value, attempts=ATTEMPTS, priority=priority, workers=self.workers)
        )
        await self.context.recorder.perform(put, call, result=lambda _: None)
        self._waiting += put.outcome != FAIL
        return value

    async def _claim(self, process: int, queue: Queue) -> Claim | None:
        call: Awaitable[Claim] = queue.claim(0.5 if self.workers == 1 else 3.0)  # several have to wait at the same time
        operation = Operation(process, CLAIM, self.key)
        return await self.context.recorder.perform(operation, call, result=lambda claim: [value_of(claim), claim.token])

    async def _work(self, process: int, queue: Queue, draw: random.Random) -> None:
        claim = await self._claim(process, queue)
        if claim is None:
            return
        if self.workers == 1:
            held = Operation(process, HOLD, f"{self.key}/{value_of(claim)}")
            await self.hold(held, lambda: claim.valid_for > 0, draw)
        elif isinstance(claim, AsyncJobClaim) and len(claim.job.owners) != self.workers:
            self.context.problems.append(f"{self.key}: job {claim.id} began with the workers {claim.job.owners}")
        await self._write(process, claim)
        lot = draw.random()
        if lot < 0.75:
            await self._acknowledge(process, claim)
        elif lot < 0.9:
            try:
                await claim.nack()
            except RaftKVError:  # if it still has the item, its session would keep it from the others
                await self._walk_away(process)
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
        call: Awaitable[Job | None] = claim.ack() if isinstance(claim, AsyncClaim) else claim.complete("done")
        attempt = attempt_of(claim)
        await self.context.recorder.perform(
            operation, call, result=lambda job: attempt if job is None or job.has_ended else None
        )
        self._waiting -= operation.result is not None
        if operation.outcome != OK:
            await self._walk_away(process)

    async def _walk_away(self, process: int) -> None:
        """Abandons the item as a failed worker would, but faster: its session is closed, and the item goes to another
        worker.
        """
        queue = self._queues.pop(process)
        with suppress(RaftKVError):  # the session expires by itself
            await queue.close()

    async def finish(self) -> None:
        """Works off the rest. All sessions go on meanwhile, so what one has claimed without knowing it would stay."""
        healed = asyncio.get_running_loop().time()
        delayed = await delayed_jobs(self._queue(self.first_process, self.clients[0]))
        # Only the jobs that are delayed now get more time, so a delay does not hide a slow queue.
        for seconds, besides in (DRAIN_S, delayed), (DRAIN_S + RETURN_PAUSE_MAX_S, set()):
            drainers = enumerate(self.clients[:DRAINERS], self.first_process)
            drains = [self._drain(process, client, healed + seconds, besides) for process, client in drainers]
            if not all(await asyncio.gather(*drains)):
                self.context.problems.append(f"{self.name}: not worked off {seconds:g} s after healing")
                return
        now_ns = self.context.recorder.now_ns()
        self.context.recorder.record_observation(Operation(self.first_process, DRAINED, self.key), now_ns, now_ns)

    async def _drain(self, process: int, client: Client, deadline: float, besides: Set[str]) -> bool:
        """Whether the queue became empty in time, besides the jobs with these ids."""
        loop = asyncio.get_running_loop()
        while loop.time() < deadline:
            queue = self._queue(process, client)
            if (claim := await self._claim(process, queue)) is not None:
                await self._acknowledge(process, claim)
                continue
            with suppress(RaftKVError):
                if await is_empty(queue, besides):
                    return True
        return False

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_queue(operations), check_exclusion(operations)]


class Jobs(Queues):
    """raftkv.jobs.jobs: items are jobs.

    Acknowledging completes a job, returning it allows another attempt.
    """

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


class Gangs(Jobs):
    """Jobs for three workers at once: a job is acknowledged when the last of them completes it."""

    name: ClassVar[str] = "gangs"
    clients_min: ClassVar[int] = 8
    workers: ClassVar[int] = 3
