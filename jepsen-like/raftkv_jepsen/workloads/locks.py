"""Locks (raftkv.locks.lock): mutual exclusion for owners that may rely on their lock, and fencing for the
others.

On `plain` locks the owners rely on what the library says (`valid_for`), and no two may rely on one lock at the same
time. On `fenced` locks another client revokes the lease, as after a long pause, and the owner continues with guarded
writes: none may be done after the revocation, or once the next owner has written. Waiting clients give up after a
while, so that queues have gaps.
"""

import asyncio
import random
from typing import Any, ClassVar, Final, Sequence

from raftkv_jepsen.checkers.locks import ACQUIRE, GUARDED, HOLD, STEAL, check_exclusion, check_fencing
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import GUARDS, LOCKS, Client, ClientError, Lock
from raftkv_jepsen.history import OK, Operation
from raftkv_jepsen.workloads.base import FREE_S, Workload

TTL_S: Final = 2.0
STEP_S: Final = 0.02


class Locks(Workload):
    """The first half of the clients uses one lock of each kind, the second half another."""

    name: ClassVar[str] = "locks"
    clients_min: ClassVar[int] = 3  # one holds, one waits, and one waits behind a client that gives up
    needs: ClassVar[frozenset[str]] = frozenset({LOCKS, GUARDS})

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._thefts: set[asyncio.Task[None]] = set()
        self._keys: set[str] = set()

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        kind = draw.choice(("plain", "fenced"))
        key = f"locks/{kind}-{draw.randrange(2) if len(self.clients) > 4 else 0}"
        self._keys.add(key)
        lock = client.lock(key, TTL_S)
        operation = Operation(process, ACQUIRE, key)
        token = await self.context.recorder.perform(operation, lock.acquire(draw.choice((0.3, 1.0, 3.0))))
        if token is None:
            return
        try:
            if kind == "plain":
                await self.hold(Operation(process, HOLD, key), lambda: lock.surely_held, draw)
            else:
                await self._write_on(process, lock, key, token, draw)
        finally:
            try:
                await lock.release()
            except ClientError:
                pass  # lost, or unknown: its lease expires by itself

    async def _write_on(self, process: int, lock: Lock, key: str, token: int, draw: random.Random) -> None:
        """Writes its token for as long as it is allowed; half of the time its lease is revoked meanwhile."""
        thief = draw.choice(self.clients)
        steals_at = draw.randint(1, 6) if draw.random() < 0.5 else 0
        for number in range(12):
            if number == steals_at and steals_at:
                self._steal(Operation(process, STEAL, key, token), thief, lock.lease)
            operation = Operation(process, GUARDED, key, token)
            await self.context.recorder.perform(operation, lock.guarded_put(f"{key}-resource", str(token)))
            if operation.outcome != OK:
                break
            await asyncio.sleep(STEP_S)

    def _steal(self, theft: Operation, thief: Client, lease: int) -> None:
        task = asyncio.create_task(self.context.recorder.perform(theft, thief.revoke(lease)))
        self._thefts.add(task)
        task.add_done_callback(self._thefts.discard)

    async def finish(self) -> None:
        await asyncio.gather(*self._thefts)
        for key in sorted(self._keys):
            await self.expect_free(key, self.clients[0].lock(key, TTL_S).acquire(FREE_S))

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_exclusion(operations), check_fencing(operations)]
