"""Tells `raftkv doctor`, the console and /metrics which key prefixes take the most space, and who writes the most.

The store is scanned in the background, and only on request. Nothing here is replicated.
"""

import asyncio
import logging
from typing import Any, Awaitable, Callable, Final, cast

from raftkv.errors import RaftKVError
from raftkv.server.api.limit_use import near_limits
from raftkv.server.member.member import Member
from raftkv.server.replica.writers import WriteRate, add_rates
from raftkv.server.store.census import Census, PrefixUsage
from raftkv.server.support.logs import LogLimiter
from raftkv.wire import builders
from raftkv.wire.commands import prefix_range_end
from raftkv.wire.identity import Caller
from raftkv.wire.status import PrefixRow, UsageReport, WriterRow

log = logging.getLogger("raftkv.usage")

ROWS_MAX: Final = 10  # A report lists at most this many prefixes, and this many writers.
# A scan keeps more prefixes than a report shows, because the user may lack permission to read the largest ones.
PREFIXES_KEPT: Final = 100
STEP_PAUSE_S: Final = 0.002
# A report waits this long for a running scan of the store. Then it uses the previous result, or the partial result if
# this is the first scan.
PATIENCE_S: Final = 1.5
LOG_INTERVAL_S: Final = 60
LIMITS_CHECK_INTERVAL_S: Final = 5
LIMITS_LOG_INTERVAL_S: Final = 600
# Each pair is (seconds, factor). The result of a scan is reused for that many seconds, or for the factor times the
# scan's duration if that is longer.
REUSE_FOR_PEOPLE: Final = 2, 10
REUSE_FOR_METRICS: Final = 60, 100


class Usage:
    """Builds one member's usage report: which key prefixes take the most space, and which clients write the most."""

    def __init__(self, member: Member, rates_of_others: Callable[[], Awaitable[list[WriteRate]]]) -> None:
        self._member = member
        self._rates_of_others = rates_of_others
        self._loop = asyncio.get_running_loop()
        self._census: Census | None = None  # The scan of the store that is in progress, if any.
        self._counting: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._prefixes: list[PrefixUsage] | None = None
        self._counted_state = (0, 0)
        self._counted_at, self._count_s = float("-inf"), 0.0
        self._limiter = LogLimiter()
        self._compactions_logged = 0

    def tick(self) -> None:
        """Update the write rates, and warn of limits and of forced compactions. Call it several times a second."""
        service, store = self._member.service, self._member.storage.store
        service.writers.tick(self._loop.time())
        if service.no_store is None and self._limiter.log_once_per(LIMITS_CHECK_INTERVAL_S, "check of limits"):
            near = near_limits(store, shows_names=True)
            if near and self._limiter.log_once_per(LIMITS_LOG_INTERVAL_S, "limits"):
                for text, remedy in near:
                    log.warning("the cluster is near a limit: %s; %s", text, remedy)
        compactions = service.space.compactions - self._compactions_logged
        if compactions and self._limiter.log_once_per(LOG_INTERVAL_S, "shortened"):
            self._compactions_logged += compactions
            log.warning(
                "history was shortened because a store is near quota_bytes (compactions since the last message: %d); "
                "it now has %d revisions; `raftkv doctor --usage` shows what uses the space and who writes",
                compactions,
                store.revision - store.compact_revision,
            )

    def answer(self, caller: Caller, done: Callable[[UsageReport], None]) -> None:
        """Call `done` with the report, within a few seconds."""

        async def run() -> None:
            done(await self.report(caller))

        self._spawn(run())

    async def report(self, caller: Caller) -> UsageReport:
        """Build the report that `Client.usage` returns.

        A user without the root role sees only the prefixes that it may read, and only its own writes.
        """
        self._count_unless_recent(*REUSE_FOR_PEOPLE)
        rates = add_rates(await self._rates_of_others() + self._member.service.writers.rates())
        if self._counting is not None:
            await asyncio.wait([self._counting], timeout=PATIENCE_S)
        prefixes = self._prefixes
        if prefixes is None:
            prefixes = [] if self._census is None else self._census.largest(PREFIXES_KEPT)
        is_root = self.is_root(caller)
        if not is_root:
            prefixes = [row for row in prefixes if row.prefix is not None and self._may_read(caller, row.prefix)]
            rates = [rate for rate in rates if rate.user is not None and rate.user == caller.user]
        return {
            "member": self._member.membership.name,
            "is_complete": self._prefixes is not None,
            "is_restricted": not is_root,
            "age_s": 0.0 if self._prefixes is None else round(self._loop.time() - self._counted_at, 1),
            "prefixes": [cast(PrefixRow, row._asdict()) for row in _first_rows(prefixes)],
            "writers": [cast(WriterRow, rate._asdict()) for rate in rates[:ROWS_MAX]],
        }

    def prefixes_for_metrics(self) -> list[PrefixUsage]:
        """The largest prefixes from the last scan, regardless of permissions. Starts the next scan if it is due."""
        self.count_for_metrics()
        return _first_rows(self._prefixes or [])

    def count_for_metrics(self) -> None:
        """Start a scan of the store if one is due, so that the next scrape of /metrics has its result."""
        self._count_unless_recent(*REUSE_FOR_METRICS)

    def is_root(self, caller: Caller) -> bool:
        """Whether the caller has root rights, and so may see all names. Without authentication, everybody has them."""
        return self._may(caller, builders.compact(1))

    def _may_read(self, caller: Caller, prefix: bytes) -> bool:
        return self._may(caller, builders.range_(prefix, prefix_range_end(prefix)))

    def _may(self, caller: Caller, command: list[Any]) -> bool:
        service = self._member.service
        try:
            service.access.check(command, *caller)
        except RaftKVError:
            return False
        # Without an intact store, this member cannot know whether authentication is on. So it denies access.
        return service.no_store is None

    def _count_unless_recent(self, seconds: float, durations: int) -> None:
        store = self._member.storage.store
        if self._counting is not None or self._member.service.no_store is not None:
            return
        if (store.revision, store.compaction.done) == self._counted_state:
            return
        if self._loop.time() - self._counted_at >= max(seconds, durations * self._count_s):
            self._counting = self._spawn(self._count())

    async def _count(self) -> None:
        storage, began_at = self._member.storage, self._loop.time()
        state = storage.store.revision, storage.store.compaction.done
        census = self._census = Census(storage.store.revision)
        try:
            while not census.is_complete:
                if storage.refusal is None and not storage.store.is_applying:
                    census.step(storage.store)
                await asyncio.sleep(STEP_PAUSE_S)
            self._prefixes, self._counted_state = census.largest(PREFIXES_KEPT), state
        except RaftKVError as error:
            log.warning("cannot count what uses the space of the store: %s", error.message)
        finally:
            self._census = self._counting = None
            self._counted_at = self._loop.time()
            self._count_s = self._counted_at - began_at

    def _spawn(self, work: Any) -> "asyncio.Task[None]":
        task: asyncio.Task[None] = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Cancel the store scan and pending reports. Call it before the store is closed."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _first_rows(rows: list[PrefixUsage]) -> list[PrefixUsage]:
    """At most ROWS_MAX prefixes, and one row for the rest."""
    rest = rows[ROWS_MAX:]
    if not rest:
        return rows
    keys, live_bytes, history_bytes = (sum(column) for column in zip(*(row[1:] for row in rest), strict=True))
    return [*rows[:ROWS_MAX], PrefixUsage(None, keys, live_bytes, history_bytes)]
