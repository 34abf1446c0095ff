"""The leader's upkeep of jobs and queues, for the cluster in memory. It runs a member's code synchronously."""

import math
from types import SimpleNamespace
from typing import Any, Callable

from raftkv.client.options import Options
from raftkv.client.threads.dispatcher import run
from raftkv.client.verbs.combined import AsyncVerbs
from raftkv.server.upkeep import RETRY_S, JobUpkeep
from raftkv.wire.commands import OK, Answer, Command, error_of


class MemoryUpkeep(JobUpkeep):
    """The upkeep on a cluster in memory. `execute` runs a command without advancing time."""

    def __init__(self, execute: Callable[[Command], Answer]) -> None:
        async def submit(command: Command, kind: int, timeout_s: float | None) -> Answer:
            if (answer := execute(command))[0] != OK:
                raise error_of(answer)
            return answer

        async def has_key(key: bytes) -> bool:
            return await kv.get_kv(key) is not None

        # Fakes with only what the upkeep uses of an engine and of a member's API.
        engine: Any = SimpleNamespace(options=Options(session=False), bind=lambda: submit)
        api: Any = SimpleNamespace(view=SimpleNamespace(has_key=has_key))
        kv: Any = AsyncVerbs()
        kv._use_engine(engine)
        super().__init__(api, is_leading=lambda: True)
        self._client = kv
        self._now_s = 0.0

    def _now(self) -> float:
        return self._now_s

    async def _pause(self) -> None:
        """Do nothing: there is no event loop to yield to."""

    def look_at(self, lost_keys: list[tuple[bytes, str]], now_s: float) -> float:
        """Do the upkeep that is due, including that for keys whose leases have expired or were revoked.

        Returns when to call this again.
        """
        self._now_s = now_s
        self._note(lost_keys, now_s)
        while self._lost:
            done = [run(self._reconcile_next()) for _ in range(len(self._lost))]
            if not any(done):
                return now_s + RETRY_S
        return min(self._due.values(), default=math.inf)
