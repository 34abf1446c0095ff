"""Runs the clients: all workloads in one event loop on a thread of its own, which is in the clients' network namespace.

The main thread belongs to the nemesis, because servers are killed when the thread that started them exits. An exception
in a workload (a bug of the harness) aborts the run with its traceback.
"""

import asyncio
import random
import threading
from typing import Any, Callable, Coroutine, Final, Mapping, Sequence

from raftkv_jepsen.clients.base import SESSIONS, Client, UserConnection
from raftkv_jepsen.recorder import Recorder
from raftkv_jepsen.workloads.base import Workload, WorkloadContext

ABANDON_S: Final = 8.0
STOP_S: Final = 90.0
"""For running operations, the final reads and the last events."""


class ClientRunner:
    """Runs from `start` to `stop`."""

    def __init__(
        self,
        recorder: Recorder,
        workloads: Sequence[type[Workload]],
        make_client: Callable[[int, bool], Client],
        nodes: Sequence[str],
        *,
        user_connections: Mapping[str, Callable[[str, str], UserConnection]],
        clients: int,
        rate: float,
        seed: int,
    ) -> None:
        share = clients // max(1, len(workloads))
        self._each = {workload: max(workload.clients_min, share) for workload in workloads}
        self.context = WorkloadContext(
            recorder, tuple(nodes), pause_s=sum(self._each.values()) / rate, user_connections=user_connections
        )
        self._classes = list(workloads)
        self._make_client = make_client
        self._seed = seed
        self._abandoned = False
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="clients", daemon=True)

    def start(self) -> None:
        """Starts in the caller's network namespace."""
        self._thread.start()

    def stop(self) -> None:
        """After healing: stops the loops and does the final reads. Raises the exception of a failed workload."""
        self.context.stopping = True
        self._thread.join(STOP_S)
        if self._failure is not None:
            raise self._failure
        if self._thread.is_alive():
            self.context.problems.append(f"the clients did not end within {STOP_S:g} s")

    def abandon(self) -> None:
        """The run was interrupted: no final reads. Running operations stay open."""
        self.context.stopping = self._abandoned = True
        self._thread.join(ABANDON_S)

    def writes_ok(self) -> int:
        """Writes acknowledged so far. Raises the exception of a failed workload."""
        if self._failure is not None:
            raise self._failure
        return self.context.recorder.writes_ok

    def _run(self) -> None:
        try:
            asyncio.run(self._run_cluster())
        except BaseException as error:
            self._failure = error

    async def _run_cluster(self) -> None:
        draw = random.Random(f"clients {self._seed}")
        clients: list[Client] = []
        workloads: list[Workload] = []
        for kind in self._classes:
            own = []
            for _ in range(self._each[kind]):
                number = len(clients)
                own.append(self._make_client(number, SESSIONS in kind.needs or number % 2 == 0))
                clients.append(own[-1])
            workloads.append(kind(self.context, own, len(clients) - len(own), random.Random(draw.random())))
        try:
            await _together([loop for workload in workloads for loop in workload.loops()])
            if not self._abandoned:
                await _together([workload.finish() for workload in workloads])
        finally:
            for workload in workloads:
                await workload.release()
            for client in clients:
                await client.close()


async def _together(coroutines: Sequence[Coroutine[Any, Any, None]]) -> None:
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)
