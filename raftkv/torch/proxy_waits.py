"""Reports what the clients of a proxy have long been waiting for: in the log, and for `raftkv rendezvous show`.

A job may wait for a key on purpose, again and again. So a proxy logs one notice about the job's own keys, and one for
each process group that is slow to start. Its note in the cluster (rendezvous/awaited.py) stays up to date.
"""

import asyncio
import logging
import os
from contextlib import contextmanager, suppress
from typing import Any, Awaitable, Callable, Coroutine, Final, Iterator, NamedTuple, Sequence

from raftkv.client.sansio.txn import Delete, Put
from raftkv.errors import RaftKVError
from raftkv.rendezvous.awaited import (
    AWAITED_MAX,
    LONG_WAIT_S,
    NOTES,
    Awaited,
    describe,
    pack_note,
    still_missing,
)
from raftkv.rendezvous.store import AsyncStore

logger = logging.getLogger(__name__)

TICK_S: Final = 1.0
CLOSE_S: Final = 1.0
NOTICES_MAX: Final = 10  # about process groups


class _Wait(NamedTuple):
    began_at: float
    keys: Sequence[bytes]
    gate: str


class Slices:
    """Joins the waits of one client that waits in slices, as torch's start barrier does with 10 s each.

    A wait continues the previous one if that had the same keys, lasted for a tick, and has just timed out. A client
    that polls between the steps of its work does not count as waiting.
    """

    def __init__(self) -> None:
        self._keys: Sequence[bytes] = ()
        self._first_began_at = 0.0
        self._last_began_at = 0.0
        self._continues_until: float | None = None

    def begin(self, keys: Sequence[bytes], now: float) -> float:
        """Note a wait. Returns when its first slice began."""
        if self._continues_until is None or now > self._continues_until or keys != self._keys:
            self._first_began_at = now
        self._keys = keys
        self._last_began_at = now
        self._continues_until = None
        return self._first_began_at

    def cancel(self, now: float) -> None:
        if now - self._last_began_at >= TICK_S:
            self._continues_until = now + TICK_S


class LongWaits:
    """The waits of one proxy. A short wait causes no request. `start` must run a coroutine in the background."""

    def __init__(self, store: AsyncStore, start: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._store = store
        self._start = start
        self._id = os.urandom(8).hex().encode()
        self._waits: dict[object, _Wait] = {}
        self._noted: list[Awaited] | None = []  # None while the outcome of a write is unknown
        self._logged: set[str | None] = set()  # the process group of each notice; None for the job's own keys
        self._is_running = False
        self.read_hosts: Callable[[], Awaitable[dict[range, str]]] | None = None
        """Returns the hosts by their ranks. Only an agent of torchrun knows them."""

    @contextmanager
    def waiting(self, keys: Sequence[bytes], *, gate: str = "", slices: Slices | None = None) -> Iterator[None]:
        """Count the block as a wait of a client. `slices` belongs to that client. Only a barrier has a `gate`."""
        handle = object()
        now = asyncio.get_running_loop().time()
        self._waits[handle] = _Wait(now if slices is None else slices.begin(keys, now), keys, gate)
        if not self._is_running:
            self._is_running = True
            self._start(self._run())
        try:
            yield
        except asyncio.CancelledError:
            if slices is not None:
                slices.cancel(asyncio.get_running_loop().time())
            raise
        finally:
            del self._waits[handle]

    async def close(self) -> None:
        """Delete the note, because the round outlasts the proxy. The background task has been cancelled."""
        with suppress(RaftKVError, TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._note([])

    async def _run(self) -> None:
        reported: list[_Wait] | None = []  # None if the report has to be repeated
        try:
            while self._waits or self._noted != []:
                await asyncio.sleep(LONG_WAIT_S if reported is None else TICK_S)
                if (waits := self._long_waits()) != reported:
                    reported = None
                    with suppress(RaftKVError):  # the clients' own requests report outages and refusals
                        if await self._report(waits):
                            reported = waits
        finally:
            self._is_running = False

    def _long_waits(self) -> list[_Wait]:
        latest = asyncio.get_running_loop().time() - LONG_WAIT_S
        return [wait for wait in self._waits.values() if wait.began_at <= latest]

    async def _report(self, waits: list[_Wait]) -> bool:
        """Log and note what these waits lack. Returns whether the note has all of it. Raises RaftKVError."""
        store = self._store
        distinct = {id(wait.keys): wait for wait in waits}.values()  # clients share their long lists of keys
        awaited = (Awaited(store._prefix + key, wait.gate) for wait in distinct for key in wait.keys)
        missing = await still_missing(store._kv, store._round.prefix, awaited)
        if missing:
            await self._log(missing)
        await self._note(missing)
        return len(missing) < AWAITED_MAX

    async def _log(self, missing: list[Awaited]) -> None:
        group = None if (writer := missing[0].writer) is None else writer[0]
        if group in self._logged or (group is not None and len(self._logged - {None}) >= NOTICES_MAX):
            return
        hosts = {} if group is None or self.read_hosts is None else await self.read_hosts()
        self._logged.add(group)
        logger.warning("%s. `raftkv rendezvous show` has the current state", describe(missing, hosts))

    async def _note(self, missing: list[Awaited]) -> None:
        if missing != self._noted:
            store, self._noted = self._store, None
            key = store._round.prefix + NOTES + self._id
            await store._commit([], Put(key, pack_note(missing), lease=store._lease_id) if missing else Delete(key))
            self._noted = missing
