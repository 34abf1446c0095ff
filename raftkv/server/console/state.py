"""State shared by a member's console requests: lock and queue names, event streams, and slow reads in progress."""

import asyncio
from collections import Counter
from typing import Any, Callable, Coroutine, Final, Hashable, Protocol, TypeVar

from raftkv.server.api.local import LocalApi
from raftkv.server.api.reports import MemberReports
from raftkv.server.console.catalog import Catalog
from raftkv.server.console.celery_prefixes import CeleryPrefixes
from raftkv.server.console.kept import Kept
from raftkv.server.console.sweep_jobs import Sweep

SLOW_MAX: Final = 50  # At most this many slow reads keep running after their requests have stopped waiting.
FAILURE_SEARCHES_KEPT: Final = 32
SWEEPS_KEPT: Final = 16

T = TypeVar("T")


class PageWatches(Protocol):
    """The watches that the console has opened for one browser page that lists keys (events.py)."""

    def includes(self, key: bytes) -> int:
        """How many of this browser page's watches cover the key."""
        ...


class ConsoleState:
    """The member, and what the console keeps between requests."""

    def __init__(self, api: LocalApi, reports: MemberReports) -> None:
        self.api = api
        self.reports = reports
        self.catalog = Catalog(api)
        self.celery_prefixes = CeleryPrefixes(api)
        self.streams: Counter[str | None] = Counter()  # the open event streams by user (events.py)
        # These are the watches that the console itself has opened. They are subtracted when it shows how many clients
        # watch a key.
        self.page_watches: set[PageWatches] = set()
        self.failure_searches: Kept[Any] = Kept(FAILURE_SEARCHES_KEPT)  # The values are private to failures.py.
        self.sweeps: Kept[Sweep] = Kept(SWEEPS_KEPT)
        self._slow: dict[Hashable, asyncio.Task[Any]] = {}

    async def within(self, timeout_s: float, name: Hashable, work: Callable[[], Coroutine[Any, Any, T]]) -> T | None:
        """The result of `work`, or None if it takes longer than `timeout_s`.

        The first read of a long list is slow, because it builds an index. After a timeout the work keeps running, and
        the next call with the same `name` waits for its result.
        """
        task = self._slow.get(name)
        if task is None:
            task = self._slow[name] = asyncio.get_running_loop().create_task(work())
            task.add_done_callback(lambda _: self._slow.pop(name))
        done, _ = await asyncio.wait([task], timeout=timeout_s)
        if done and not task.cancelled():
            result: T = task.result()
            return result
        task.add_done_callback(_ignore_error)
        if len(self._slow) > SLOW_MAX:
            task.cancel()
        return None


def _ignore_error(task: asyncio.Task[Any]) -> None:
    """Retrieve the exception, so that asyncio does not log it. The next request runs the work again."""
    if not task.cancelled():
        task.exception()
