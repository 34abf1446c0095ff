"""The rendezvous of a training job (raftkv.rendezvous.store, which is behind torch's Store).

A round is one job. `add` gives every worker a number, `set` and `multi_get` exchange addresses, and a barrier waits for
all. A worker that gives up leaves its round, and the next round begins.

A round is over when its lease is gone, and may then begin again under the same name. The history is split by these
incarnations: in each, numbers are given once and all workers see all addresses, and no worker continues in one that is
over.
"""

import random
from contextlib import suppress
from typing import Any, ClassVar, Final, Sequence

from raftkv import AsyncStore
from raftkv.errors import RaftKVError
from raftkv_jepsen.checkers.double_barriers import ENTER, check_double_barriers
from raftkv_jepsen.checkers.linearizability import check_linearizable
from raftkv_jepsen.checkers.models import COUNTER, INCREMENT
from raftkv_jepsen.checkers.rendezvous import READ_ADDRESSES, SET_ADDRESS, check_rendezvous
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import RECIPES, Client
from raftkv_jepsen.history import OK, Operation
from raftkv_jepsen.workloads.base import Workload

TTL_S: Final = 5.0
TIMEOUT_S: Final = 5.0


class Rendezvous(Workload):
    """All clients of the workload take part in each round."""

    name: ClassVar[str] = "ranks"
    clients_min: ClassVar[int] = 3
    needs: ClassVar[frozenset[str]] = frozenset({RECIPES})

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._rounds: dict[int, int] = {}

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        # A client that is behind joins the round of the others, because abandoned rounds are over.
        number = max([self._rounds.get(process, 0) + 1, *self._rounds.values()])
        self._rounds[process] = number
        store = client.recipes.rendezvous("jepsen", number, ttl=TTL_S)
        try:
            with suppress(RaftKVError):  # it could not join
                await store.__aenter__()
                await self._take_part(process, store, f"ranks/{number}.{store.token}")
        finally:
            with suppress(RaftKVError):  # its lease expires by itself
                await store.close()

    async def _take_part(self, process: int, store: AsyncStore, key: str) -> None:
        count = len(self.clients)
        perform = self.context.recorder.perform
        rank = await perform(Operation(process, INCREMENT, key, 1), store.add("ranks", 1))
        if rank is None:
            return
        address = f"{rank}@p{process}"
        told = Operation(process, SET_ADDRESS, key, address)
        await perform(told, store.set(f"address/{rank}", address), result=lambda _: None)
        if told.outcome != OK:
            return
        wanted = [f"address/{number}" for number in range(1, count + 1)]
        await perform(
            Operation(process, READ_ADDRESSES, key, count),
            store.multi_get(wanted, TIMEOUT_S),
            result=lambda values: [value.decode() for value in values],
        )
        await perform(
            Operation(process, ENTER, key, count), store.barrier("all", count, TIMEOUT_S), result=lambda _: None
        )

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        counted = [operation for operation in operations if operation.function == INCREMENT]
        return [check_linearizable(counted, COUNTER), check_rendezvous(operations), check_double_barriers(operations)]
