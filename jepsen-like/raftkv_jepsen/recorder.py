"""Performs the operations of the workloads and records them, with one clock for the whole run.

An answer is `ok`; an error that certainly did nothing is `fail`; any other is `info` and stays open. A failed read did
nothing, whatever its error says. The recorder never retries.
"""

import asyncio
import time
from typing import Any, Awaitable, Callable, Final, TypeVar

from raftkv_jepsen.checkers.models import READ
from raftkv_jepsen.clients.base import ClientError, asked
from raftkv_jepsen.history import FAIL, INFO, OK, HistoryWriter, Operation

T = TypeVar("T")

OBSERVATIONS: Final = frozenset({"hear", "hold", "observed", "overheard"})
"""Observations, not requests: received events, and the time that something was held."""
WRITES_NOTHING: Final = frozenset({READ, "final-read", "access", "leader", "wait", "gather", *OBSERVATIONS})


class Recorder:
    """The clock, the history and the live figures of a run."""

    def __init__(self, history: HistoryWriter) -> None:
        self.history = history
        self._started_ns = time.monotonic_ns()
        self.counts = {OK: 0, FAIL: 0, INFO: 0}
        self.writes_ok = 0
        self.last_write_ok_ns = 0

    def now_ns(self) -> int:
        """Time since the run began."""
        return time.monotonic_ns() - self._started_ns

    async def perform(
        self,
        operation: Operation,
        call: Awaitable[T],
        *,
        result: Callable[[T], Any] = lambda answer: answer,
    ) -> T | None:
        """Awaits `call` and records its outcome in `operation`.

        Returns the answer, or None for any error. `result` converts the answer to JSON.
        """
        operation.invoked_ns = self.now_ns()
        self.history.invoke(operation)
        answer: T | None = None
        try:
            answer = await asked(call)
            operation.outcome, operation.result = OK, result(answer)
        except ClientError as error:
            unknown = error.may_have_happened and operation.function not in WRITES_NOTHING
            operation.outcome, operation.error = INFO if unknown else FAIL, str(error)
        except asyncio.CancelledError:
            operation.error = "the run ended"
            raise
        finally:
            self.note(operation, self.now_ns())
        return answer

    def record_observation(self, operation: Operation, began_ns: int, ended_ns: int) -> None:
        """Records an observation: events of a watch, or the time that a lock was held."""
        operation.invoked_ns, operation.outcome = began_ns, OK
        self.history.invoke(operation)
        self.history.complete(operation, ended_ns)

    def note(self, operation: Operation, at_ns: int) -> None:
        """Records the completion of an operation."""
        self.history.complete(operation, at_ns)
        self.counts[operation.outcome] += 1
        if operation.outcome == OK and operation.function not in WRITES_NOTHING:
            self.writes_ok += 1
            self.last_write_ok_ns = at_ns
