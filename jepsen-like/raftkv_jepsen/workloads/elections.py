"""Elections: candidates campaign, lead, proclaim, resign or stop; observers see every leader in order.

Half of the clients are candidates in one of two elections, through raftkv's recipe or etcd's election service, which
share one queue of keys. The others observe. After healing all former leaders have resigned or lost their leases. Then a
last candidate must be elected in each election, and be observed.
"""

import asyncio
import random
from contextlib import aclosing
from typing import Any, ClassVar, Coroutine, Final, Sequence

from raftkv_jepsen.checkers.elections import CAMPAIGN, LEADER, OBSERVED, PROCLAIM, check_elections
from raftkv_jepsen.checkers.locks import HOLD, check_exclusion
from raftkv_jepsen.checkers.verdict import Verdict
from raftkv_jepsen.clients.base import Client, ClientError
from raftkv_jepsen.clients.elections import Election
from raftkv_jepsen.history import FAIL, Operation
from raftkv_jepsen.workloads.base import Workload

TTL_S: Final = 2.0
STEP_S: Final = 0.03
ELECTIONS: Final = 2
RETRY_S: Final = 0.2
LAST_S: Final = 25.0
"""Time for the last candidate to be elected and observed, including the extra lease time after a change of leader."""


class Elections(Workload):
    """Every other client is a candidate, the rest observe."""

    name: ClassVar[str] = "elections"
    clients_min: ClassVar[int] = 6  # two candidates of each kind, and two observers

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._received: dict[int, str] = {}
        """By observer, the last value that it received."""
        self._observers: list[asyncio.Task[None]] = []

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        loops: list[Coroutine[Any, Any, None]] = []
        for number, client in enumerate(self.clients):
            process = self.first_process + number
            is_observer = number % 3 == 2
            loops.append(self._start_observer(process, client) if is_observer else self._loop(process, client))
        return loops

    def _election_key(self, number: int) -> str:
        return f"elections/{number % ELECTIONS}"

    async def step(self, process: int, client: Client, draw: random.Random) -> None:
        key = self._election_key(draw.randrange(ELECTIONS))
        perform = self.context.recorder.perform
        election = client.election(key, TTL_S)
        if draw.random() < 0.3:
            await self._read_leader(process, election, key)
            return
        value = str(self.fresh_value())
        campaign = Operation(process, CAMPAIGN, key, value)
        token = await perform(campaign, election.campaign(value, draw.choice((0.5, 1.5, 4.0))))
        if token is None:
            return
        await self._lead(process, election, key, token, draw)
        try:
            if draw.random() < 0.6:
                await election.resign()
            else:
                await election.abandon()
                # It does not know yet that its lease is gone. Its writes must be refused.
                await self._proclaim(process, election, key, token)
        except ClientError:
            pass  # lost, or unknown: its lease expires by itself

    async def _lead(self, process: int, election: Election, key: str, token: int, draw: random.Random) -> None:
        recorder = self.context.recorder
        began_ns = ended_ns = recorder.now_ns()
        for _ in range(draw.randint(1, 12)):
            # Read the clock before the question, so that a hold is never recorded for longer than it was promised.
            now_ns = recorder.now_ns()
            if not election.surely_held:
                break
            ended_ns = now_ns
            if draw.random() < 0.2:
                await self._proclaim(process, election, key, token)
            else:
                await asyncio.sleep(STEP_S)
        if ended_ns > began_ns:
            recorder.record_observation(Operation(process, HOLD, key, token), began_ns, ended_ns)

    async def _proclaim(self, process: int, election: Election, key: str, token: int) -> None:
        value = str(self.fresh_value())
        await self.context.recorder.perform(Operation(process, PROCLAIM, key, [token, value]), election.proclaim(value))

    async def _read_leader(self, process: int, election: Election, key: str) -> None:
        await self.context.recorder.perform(
            Operation(process, LEADER, key), election.leader(), result=lambda seen: None if seen is None else list(seen)
        )

    # Observers.

    async def _start_observer(self, process: int, client: Client) -> None:
        # A separate task, because it continues after the candidates have stopped.
        self._observers.append(asyncio.create_task(self._run_observer(process, client)))

    async def _run_observer(self, process: int, client: Client) -> None:
        draw = random.Random(f"observer {process} {self.draw.random()}")
        # Its number among the observers, so that each election has one at least.
        key = self._election_key((process - self.first_process) // 3)
        for session in range(1_000_000):
            values_left = draw.randint(20, 100)
            try:
                async with aclosing(client.election(key, TTL_S).observe()) as values:  # type: ignore[type-var]
                    async for seen in values:
                        now_ns = self.context.recorder.now_ns()
                        received = Operation(process, OBSERVED, key, session, result=list(seen))
                        self.context.recorder.record_observation(received, now_ns, now_ns)
                        self._received[process] = seen.value
                        values_left -= 1
                        if values_left <= 0:
                            break
            except ClientError:
                await asyncio.sleep(RETRY_S)

    async def finish(self) -> None:
        for number in range(ELECTIONS):
            key, value = self._election_key(number), f"last-{number}"
            election = self.clients[0].election(key, TTL_S)
            campaign = Operation(self.first_process, CAMPAIGN, key, value)
            token = await self.context.recorder.perform(campaign, election.campaign(value, LAST_S))
            if token is None and campaign.outcome == FAIL:  # etcd does this while users change
                value += "-again"
                campaign = Operation(self.first_process, CAMPAIGN, key, value)
                token = await self.context.recorder.perform(campaign, election.campaign(value, LAST_S))
            if token is None:
                self.context.problems.append(f"{key}: the last candidate was not elected: {campaign.error}")
                continue
            observers = [
                process
                for process in range(self.first_process, self.first_process + len(self.clients))
                if (process - self.first_process) % 3 == 2
                and self._election_key((process - self.first_process) // 3) == key
            ]
            await self._wait_received(observers, key, value)
            try:
                await election.resign()
            except ClientError:
                pass  # its lease expires by itself
        for task in self._observers:
            if task.done():
                self.context.problems.append("elections: an observer of the harness ended too early")

    async def release(self) -> None:
        for task in self._observers:
            task.cancel()
        for ended in await asyncio.gather(*self._observers, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended

    async def _wait_received(self, observers: Sequence[int], key: str, value: str) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LAST_S
        while loop.time() < deadline and any(self._received.get(process) != value for process in observers):
            await asyncio.sleep(0.05)
        late = {process: self._received.get(process) for process in observers if self._received.get(process) != value}
        if late:
            self.context.problems.append(f"{key}: the last leader was not observed within {LAST_S:g} s, but: {late}")

    @classmethod
    def check(cls, operations: Sequence[Operation]) -> list[Verdict]:
        return [check_exclusion(operations), check_elections(operations)]
