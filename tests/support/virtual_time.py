"""The event loop in virtual time: its clock jumps to the next timer as soon as all tasks wait. It polls no sockets."""

import asyncio
import selectors
import threading
from importlib import import_module
from typing import Any, Callable, Coroutine, TypeVar

from raftkv.client.process import clock
from raftkv.testing import Cluster

T = TypeVar("T")


def use_clock_of(cluster: Cluster, monkeypatch: Any) -> None:
    """Give the process the cluster's clock, which only this thread can advance by sleeping.

    A blocking client of an earlier test can still have a thread that sleeps in a loop, as for a dropped claim.
    """
    cluster.set_clocks(monkeypatch.setattr)
    own, sleep = threading.current_thread(), clock.source.sleep
    clock.source.sleep = lambda seconds: (sleep if threading.current_thread() is own else clock.MACHINE.sleep)(seconds)


class _Selector(selectors.DefaultSelector):
    def __init__(self, advance: Callable[[float | None], None]) -> None:
        super().__init__()
        self._advance = advance

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:
            self._advance(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """Runs on the clock of a cluster in memory. Without a cluster, it has its own clock, which starts at 0."""

    def __init__(self, cluster: Cluster | None = None) -> None:
        super().__init__(_Selector(self._advance))
        self._cluster = cluster
        self._now_s = 0.0
        if cluster is not None:
            # Real time would make the order of tasks depend on the machine.
            cluster._pace.elapsed_s = lambda since: 0.0

    def time(self) -> float:
        return self._now_s if self._cluster is None else self._cluster.now_s

    def run_in_executor(self, executor: Any, function: Any, *arguments: Any) -> Any:
        """Does the imports of the leader's upkeep at once. Virtual minutes could pass while a real thread does them."""
        if getattr(function, "args", ())[:1] != (import_module,):
            return super().run_in_executor(executor, function, *arguments)
        done = self.create_future()
        done.set_result(function(*arguments))
        return done

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Ignores the timeout, which would pass in virtual time before a real thread has had its turn."""
        await super().shutdown_default_executor()

    def _advance(self, seconds: float | None) -> None:
        """Called when all tasks wait. `seconds` is the time until the next timer, or None if there is no timer."""
        cluster = self._cluster
        if cluster is None:
            assert seconds is not None, "all tasks wait for each other"
            self._now_s += seconds
        else:
            # The clock stops at the cluster's next event, which may wake a task.
            until_event_s = cluster._next_event_s - cluster.now_s
            cluster.advance(max(min(1.0 if seconds is None else seconds, until_event_s), 1e-6))


def run_in_virtual_time(cluster: Cluster, main: Coroutine[Any, Any, T]) -> T:
    """Runs `main` on the cluster's clock, and then closes the cluster."""
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(cluster)) as runner:
        result = runner.run(main)
        cluster.close()
        return result
