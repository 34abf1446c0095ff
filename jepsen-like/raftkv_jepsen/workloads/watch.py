"""Watches: ordered, unique, whole revisions, without gaps, resumable at any member, with correct bookmarks.

Writers change a few keys, alone and in transactions. Watchers receive the prefix from the first revision on; sometimes
one is closed and resumes at another member. If a fault disconnects a watcher for longer than history is kept, it starts
again at the oldest revision, under another name. After healing a last write must reach every watcher.
"""

import asyncio
import random
from collections import deque
from contextlib import aclosing
from typing import Any, ClassVar, Coroutine, Final, Sequence

from raftkv_jepsen.checkers.models import TXN, WRITE
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.checkers.watches import RECEIVE, check_watches
from raftkv_jepsen.clients.base import Batch, Client, ClientError
from raftkv_jepsen.history import Operation
from raftkv_jepsen.workloads.base import Workload

KEYS: Final = 5
LAST_RECEIVED_S: Final = 30.0
RETRY_S: Final = 0.2


class Watch(Workload):
    """Half of the clients watch, the others write."""

    name: ClassVar[str] = "watch"
    clients_min: ClassVar[int] = 4  # two watchers, which are compared

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._received: dict[int, int] = {}
        """By watcher, the revision up to which it is complete."""
        self._received_ns: dict[int, int] = {}
        """By watcher, the time of its last event."""
        self._starts: dict[int, list[int]] = {}
        """By watcher, the revisions at which it started."""
        self._watching: list[asyncio.Task[None]] = []
        self._ended = False

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        loops = []
        for number, client in enumerate(self.clients):
            process = self.first_process + number
            loops.append(self._start_watcher(process) if number % 2 else self._loop(process, client))
        return loops

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        keys = [f"watch/{number}" for number in range(KEYS)]
        perform = self.context.recorder.perform
        if draw.random() < 0.7:
            key, value = draw.choice(keys), str(self.fresh_value())
            await perform(Operation(process, WRITE, key, value), client.put(key, value))
            return
        writes = {key: str(self.fresh_value()) for key in draw.sample(keys, draw.randint(2, 3))}
        await perform(
            Operation(process, TXN, "watch/all", writes),
            client.transact({}, writes, []),
            result=lambda done: done.revision,
        )

    # The watchers.

    async def _start_watcher(self, process: int) -> None:
        # A separate task, because it continues after the writers have stopped.
        self._watching.append(asyncio.create_task(self._run_watcher(process)))

    async def _run_watcher(self, process: int) -> None:
        draw = random.Random(f"watcher {process} {self.draw.random()}")
        members = deque(self.clients)
        self._received[process], self._received_ns[process], self._starts[process] = 0, 0, [1]
        while not self._ended:
            members.rotate(1)
            batches_left = draw.randint(50, 400)
            try:
                async with aclosing(members[0].watch("watch/", self._received[process] + 1)) as batches:  # type: ignore[type-var]
                    async for batch in batches:
                        self._record(process, batch)
                        batches_left -= 1
                        if batches_left <= 0 or self._ended:
                            break
            except ClientError as error:
                if error.history_begins > self._received[process] + 1 and self._had_fault(process):
                    self._starts[process].append(error.history_begins)
                    self._received[process] = error.history_begins - 1
                elif "compacted" in str(error):
                    self.context.problems.append(f"watcher {process}: {error}")
                    return
                await asyncio.sleep(RETRY_S)

    def _had_fault(self, process: int) -> bool:
        """Whether there was a fault since its last event."""
        return any(fault.ended_ns >= self._received_ns[process] for fault in self.context.recorder.history.faults)

    def _record(self, process: int, batch: Batch) -> None:
        changes = [[change.kind, change.key, change.value, change.previous] for change in batch.changes]
        now_ns = self.context.recorder.now_ns()
        # Each watcher has its own key, so that the history is split by watcher.
        starts = self._starts[process]
        name = f"watch/by-{process}" + (f".{len(starts)}" if len(starts) > 1 else "")
        operation = Operation(process, RECEIVE, name, starts[-1], result=[batch.revision, changes])
        self.context.recorder.record_observation(operation, now_ns, now_ns)
        self._received[process], self._received_ns[process] = max(self._received[process], batch.revision), now_ns

    async def finish(self) -> None:
        client, process = self.clients[0], self.first_process
        operation = Operation(process, WRITE, "watch/last", "last")
        revision = await self.context.recorder.perform(operation, client.put("watch/last", "last"))
        if revision is None:
            self.context.problems.append(f"watch: the last write failed after healing: {operation.error}")
        else:
            await self._wait_received(revision)
        self._ended = True
        for task in self._watching:
            if task.done() and not self.context.problems:
                self.context.problems.append("watch: a watcher of the harness ended too early")

    async def release(self) -> None:
        for task in self._watching:
            task.cancel()
        for ended in await asyncio.gather(*self._watching, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended

    async def _wait_received(self, revision: int) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LAST_RECEIVED_S
        while loop.time() < deadline and any(received < revision for received in self._received.values()):
            await asyncio.sleep(0.05)
        late = {process: received for process, received in self._received.items() if received < revision}
        if late:
            self.context.problems.append(
                f"watch: {LAST_RECEIVED_S:g} s after healing the last revision {revision} was not received by {late}"
            )

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_watches(operations)]
