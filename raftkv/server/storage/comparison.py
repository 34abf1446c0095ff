"""Compares the content of the store with that of the other members, by hashing one small range at a time.

Page checksums miss data that bad memory or a bug corrupted before it was written. The hashes of applied changes
(replica/digests.py) differ only once a write depends on such data. So each member asks the others for hashes of their
content, and stops if a quorum agrees on a different hash. A pass takes minutes for a small store, hours for a gigabyte.

Clients can write faster than members compare. So keys and history are scanned separately, and each pass over the keys
skips the keys created during that pass. If compaction overtakes the history scan, the scan skips the compacted part.
"""

import asyncio
import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Awaitable, Callable, Final

from raftkv.common.units import NodeId, Revision
from raftkv.errors import Compacted, Diverged, FutureRevision, Overloaded
from raftkv.server.raft.messages import Configuration
from raftkv.server.raft.quorum import has_quorum
from raftkv.server.replica.reconfiguration import name_of
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.store.mvcc.hashing import FIRST_EVENTS, FIRST_KEYS, after_compaction
from raftkv.server.store.store import Store
from raftkv.server.support.logs import LogLimiter
from raftkv.server.support.repairs import data_error

log = logging.getLogger("raftkv.agreement")

# The pause between steps. A step hashes one range of keys and one range of history. Each hash takes every member
# about 0.5 ms.
PAUSE_SECONDS: Final = 1.0
LAG_SECONDS: Final = 0.1  # The delay before a revision is compared, so that the other members can apply it first.
LOG_SECONDS: Final = 600.0  # The minimum time between log messages about members that differ.
TIMES: Final = 2  # The member stops when a quorum agrees on a different hash for a range this many times in a row.
# After these errors, the next step retries at a newer revision.
_NOT_NOW: Final = (Compacted, FutureRevision, Overloaded)

Piece = tuple[int, bytes]


@dataclass(slots=True)
class _Walk:
    """The position of a scan that hashes either all keys or the whole history, one range at a time."""

    first: bytes
    place: bytes
    times: int = 0  # The number of consecutive comparisons in which a quorum agreed on a different hash.


class Comparison:
    """Runs the comparison for one member. Used by the event loop only.

    `ask` fetches the hash of a range from another member. It returns None if that member does not answer.
    """

    def __init__(
        self,
        storage: StoreDriver,
        node_id: NodeId,
        configuration: Callable[[], Configuration],
        ask: Callable[[NodeId, Revision, bytes], Awaitable[Piece | None]],
    ) -> None:
        self._storage = storage
        self._node_id = node_id
        self._configuration = configuration
        self._ask = ask
        self._keys = _Walk(FIRST_KEYS, FIRST_KEYS)
        self._history = _Walk(FIRST_EVENTS, FIRST_EVENTS)
        self._round_revision: Revision = 0  # The revision at which the current scan of all keys began.
        self._limiter = LogLimiter()

    def answer(self, revision: Revision, place: bytes) -> Piece:
        """Hash the range that starts at `place`. Returns the hash and the start of the next range.

        Raises FutureRevision, Compacted, Overloaded, Corruption.
        """
        return self._readable_store().hash_piece(revision, place)

    def _readable_store(self) -> Store:
        if self._storage.refusal is not None or self._storage.store.is_applying:
            raise Overloaded("this member cannot read its store now")
        return self._storage.store

    def start(self, on_error: Callable[[BaseException], None]) -> None:
        """Keep comparing the store with the other members' stores until Diverged or Corruption is raised."""

        async def run() -> None:
            try:
                while True:
                    await asyncio.sleep(PAUSE_SECONDS)
                    revision = self._storage.store.revision
                    await asyncio.sleep(LAG_SECONDS)
                    await self.step(revision)
            except Exception as error:
                on_error(error)

        self._task = asyncio.create_task(run())

    def stop(self) -> None:
        """Stop comparing. Call it once, after `start`."""
        self._task.cancel()

    async def step(self, revision: Revision) -> None:
        """Compare one range of the keys and one of the history. Raises Diverged, Corruption."""
        if not self._configuration().members() - {self._node_id}:
            return
        with suppress(*_NOT_NOW):
            await self._pass_new_keys(revision)
            await self._compare(self._keys, revision)
        with suppress(*_NOT_NOW):
            self._history.place = after_compaction(self._history.place, self._storage.store.compact_revision)
            await self._compare(self._history, revision)

    async def _pass_new_keys(self, revision: Revision) -> None:
        """Skip the keys that were created since the current scan of all keys began. The next scan compares them.

        Otherwise the scan would never finish while clients add keys at the end faster than members compare them.
        """
        walk = self._keys
        if walk.place == walk.first:
            self._round_revision = revision
            return
        while True:
            walk.place, has_more = self._readable_store().behind_new_keys(revision, walk.place, self._round_revision)
            if not has_more:
                return
            await asyncio.sleep(0)

    async def _compare(self, walk: _Walk, revision: Revision) -> None:
        """Compare the hash of the next range with the other members' hashes.

        The scan stays at this range if no quorum has answered, or if a quorum agrees on a different hash.
        """
        configuration = self._configuration()
        others = sorted(configuration.members() - {self._node_id})
        own = self.answer(revision, walk.place)
        holders: dict[Piece | None, list[NodeId]] = defaultdict(list)
        found = await asyncio.gather(*(self._ask(member, revision, walk.place) for member in others))
        for member, piece in zip(others, found, strict=True):
            holders[piece].append(member)
        is_outvoted = any(
            has_quorum(configuration, members) for piece, members in holders.items() if piece not in (own, None)
        )
        walk.times = walk.times + 1 if is_outvoted else 0
        if walk.times == TIMES:
            raise data_error(
                Diverged,
                f"the store of this member has diverged: a quorum has other content at revision {revision}",
                revision=revision,
            )
        if is_outvoted:
            return
        silent, agreeing = set(holders.pop(None, ())), {self._node_id, *holders.pop(own, ())}
        if not has_quorum(configuration, configuration.members() - silent):
            return
        if holders and not has_quorum(configuration, agreeing) and self._limiter.log_once_per(LOG_SECONDS, "differs"):
            table = self._storage.store.members()
            differing = ", member ".join(name_of(member, table) for members in holders.values() for member in members)
            log.error("the content of member %s differs, and no quorum agrees: start the missing members", differing)
        walk.place = walk.first if own[1] in (FIRST_KEYS, FIRST_EVENTS) else own[1]
