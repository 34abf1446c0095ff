"""The scrub: a thread that continuously verifies the store's pages against their checksums.

A disk may return damaged data at any time, so the check at the start is not enough. The thread uses at most 1 % of a
core and 10 % of the disk's time. A small store is read once a second, and a gigabyte takes some minutes.
docs/contributing/decisions/0010-checksums-of-lmdb-pages.md says how it complements the other checks.
"""

import asyncio
import time
from threading import Event, Thread
from typing import Callable, Final

from raftkv.errors import Corruption, DiskFailure, NoSpace
from raftkv.server.store.keyspace.keyspace import Keyspace
from raftkv.server.store.keyspace.lmdb_keyspace import LmdbKeyspace
from raftkv.server.store.keyspace.page_sums import PAGES_PER_STEP

PROCESSOR_SHARE: Final = 0.01
DISK_SHARE: Final = 0.1
ROUND_SECONDS_MIN: Final = 1.0


class Scrub:
    """The thread that verifies the checksums of the store's pages. It runs until `close`, or until it finds damage.

    `completed_at` is the time at which the last full pass finished, by time.monotonic.
    """

    def __init__(
        self,
        keyspace: Callable[[], Keyspace],
        *,
        loop: asyncio.AbstractEventLoop,
        on_damage: Callable[[BaseException], None],
    ) -> None:
        self._keyspace = keyspace
        self._loop = loop
        self._on_damage = on_damage
        self._stopped = Event()
        self.completed_at = time.monotonic()  # Opening the store verified its pages, which counts as a full pass.
        Thread(target=self._run, name="scrub", daemon=True).start()

    def close(self) -> None:
        """Tell the thread to stop. There is no need to join it: closing the store waits for a running page check."""
        self._stopped.set()

    def _run(self) -> None:
        page, began = 0, time.monotonic()
        pause = ROUND_SECONDS_MIN
        while not self._stopped.wait(pause):
            processor_seconds, seconds = time.thread_time(), time.monotonic()
            keyspace = self._keyspace()
            if not isinstance(keyspace, LmdbKeyspace):
                return
            try:
                page = keyspace.check(page, PAGES_PER_STEP)
            except (Corruption, DiskFailure) as error:
                if not self._stopped.is_set():
                    self._loop.call_soon_threadsafe(self._on_damage, error)
                return
            except NoSpace:  # The process is temporarily out of file descriptors or memory.
                pause = ROUND_SECONDS_MIN
                continue
            now = time.monotonic()
            pause = max((time.thread_time() - processor_seconds) / PROCESSOR_SHARE, (now - seconds) / DISK_SHARE)
            if page == 0:
                pause = max(pause, began + ROUND_SECONDS_MIN - now)
                began = now + pause
                self.completed_at = now
