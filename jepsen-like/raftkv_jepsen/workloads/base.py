"""The base of workloads: loops of operations during faults, final reads after healing, and the checkers of its history.

The checkers need only the operations, so a history file can be checked again without a cluster. All keys of a workload
begin with its name and a slash, which is how a history is split. Each object is used for a limited time, because the
search over one key is exponential in the number of unknown outcomes.
"""

import asyncio
import random
from dataclasses import dataclass, field
from typing import Any, Awaitable, Callable, ClassVar, Coroutine, Final, Mapping, Sequence

from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import Client, ClientError, UserConnection, asked
from raftkv_jepsen.history import Operation
from raftkv_jepsen.recorder import Recorder

OBJECT_OPERATIONS: Final = 120
"""Operations on one object before a new one is used."""
HOLD_STEP_S: Final = 0.02
FREE_S: Final = 30.0
"""After healing, for what was held to become free."""
FINAL_OBJECTS_MAX: Final = 300
"""The number of recent objects that are read after healing."""


@dataclass(slots=True)
class WorkloadContext:
    """What a workload uses during a run, in one event loop."""

    recorder: Recorder
    nodes: tuple[str, ...]
    pause_s: float
    """Mean time between two operations of one client."""
    user_connections: Mapping[str, Callable[[str, str], UserConnection]] = field(default_factory=dict)
    """By protocol: functions (user, password) -> UserConnection."""
    stopping: bool = False
    problems: list[str] = field(default_factory=list)
    """Failures that are not visible in the history, such as missed deadlines."""

    async def pause(self, draw: random.Random) -> None:
        """Waits as in a Poisson process, up to a limit."""
        await asyncio.sleep(min(draw.expovariate(1 / self.pause_s), 5 * self.pause_s))


class Workload:
    """The base class. A subclass defines `step`, which is one operation of one client, and `check`."""

    name: ClassVar[str]
    needs: ClassVar[frozenset[str]] = frozenset()
    clients_min: ClassVar[int] = 2

    def __init__(
        self, context: WorkloadContext, clients: Sequence[Client], first_process: int, draw: random.Random
    ) -> None:
        self.context = context
        self.clients = clients
        self.first_process = first_process
        self.draw = draw
        self._object = 0
        self._object_operations = 0
        self._next_value = 0

    # While faults go on.

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        """One per client."""
        return [self._loop(self.first_process + number, client) for number, client in enumerate(self.clients)]

    async def _loop(self, process: int, client: Client) -> None:
        draw = random.Random(f"{self.name} {process} {self.draw.random()}")
        while not self.context.stopping:
            await self.context.pause(draw)
            await self.step(process, client, draw)

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        raise NotImplementedError

    async def finish(self) -> None:
        """Called after healing, when the loops have stopped: final reads."""

    async def release(self) -> None:
        """Closes connections and tasks, also when the run was interrupted before `finish`."""

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        """Checks the operations of this workload."""
        raise NotImplementedError

    # For subclasses.

    def fresh_value(self) -> int:
        """A value that no other write of the run uses."""
        self._next_value += 1
        return self._next_value

    async def hold(self, held: Operation, is_held: Callable[[], bool], draw: random.Random) -> None:
        """Waits a while, and records as `held` the time during which its owner could rely on a lock or the like."""
        recorder = self.context.recorder
        began_ns = ended_ns = recorder.now_ns()
        for _ in range(draw.randint(1, 15)):
            # Read the clock before the question, so that a hold is never recorded for longer than it was promised.
            now_ns = recorder.now_ns()
            if not is_held():
                break
            ended_ns = now_ns
            await asyncio.sleep(HOLD_STEP_S)
        recorder.record_observation(held, began_ns, ended_ns)

    async def expect_free(self, key: str, acquiring: Awaitable[Any]) -> None:
        """After healing nothing is held for good, although its former owners are still connected."""
        try:
            await asked(acquiring)
        except ClientError as error:
            self.context.problems.append(f"{key}: not free after healing: {error}")

    def object_key(self, draw: random.Random, breadth: int = 2) -> str:
        """The key of one of the current objects."""
        self._object_operations += 1
        if self._object_operations > OBJECT_OPERATIONS * breadth:
            self._object_operations = 0
            self._object += breadth
        return f"{self.name}/{self._object + draw.randrange(breadth)}"

    def used_keys(self, breadth: int = 2) -> list[str]:
        """The keys of the objects that are read at the end, the latest last."""
        count = self._object + breadth
        return [f"{self.name}/{number}" for number in range(max(0, count - FINAL_OBJECTS_MAX), count)]

    async def final_reads(self, keys: Sequence[str], read: Callable[[int, Client, str], Awaitable[None]]) -> None:
        """Reads each key once, with all clients in turn."""
        for number, key in enumerate(keys):
            position = number % len(self.clients)
            await read(self.first_process + position, self.clients[position], key)
