"""Double barriers (raftkv.client.recipes.barrier): in each round no client enters before all have arrived, whatever
fails.

All clients of the workload take part in each round. When one gives up, the others wait until they give up too, and the
next round uses another name.
"""

import random
from typing import Any, ClassVar, Final, Sequence

from raftkv_jepsen.checkers.double_barriers import ENTER, LEAVE, check_double_barriers
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import OK, Operation
from raftkv_jepsen.workloads.base import Workload

TTL_S: Final = 2.0
TIMEOUT_S: Final = 4.0


class DoubleBarriers(Workload):
    """Each round is a key of the history."""

    name: ClassVar[str] = "rendezvous"
    clients_min: ClassVar[int] = 3
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._rounds: dict[int, int] = {}

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        # A client that is behind joins the round of the others, because abandoned rounds are over.
        number = max([self._rounds.get(process, 0) + 1, *self._rounds.values()])
        self._rounds[process] = number
        key, count = f"rendezvous/{number}", len(self.clients)
        double_barrier = client.recipes.double_barrier(key, count, ttl=TTL_S)
        entered = Operation(process, ENTER, key, count)
        await self.context.recorder.perform(entered, double_barrier.enter(TIMEOUT_S))
        if entered.outcome == OK:
            await self.context.recorder.perform(Operation(process, LEAVE, key, count), double_barrier.leave(TIMEOUT_S))

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_double_barriers(operations)]
