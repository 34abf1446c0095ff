"""The background tasks of an agent: they renew its lease, publish its key, and replace a missing coordinator."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Awaitable, Callable

from raftkv.client.process.clock import monotonic
from raftkv.client.recipes.base import reserve
from raftkv.client.recipes.base.operations import ClientOperations
from raftkv.client.recipes.base.outages import PAUSE_S
from raftkv.client.recipes.base.paging import ranges_of, read
from raftkv.client.results import KeyValue
from raftkv.client.sansio.requests import draw_lease_id
from raftkv.client.sansio.txn import Get, Put, missing
from raftkv.common.units import Revision
from raftkv.errors import ClusterMismatch, LeaseNotFound, RaftKVError, WatchCompacted
from raftkv.rendezvous.contact import why_lost
from raftkv.rendezvous.torchrun.coordinator import Coordinator
from raftkv.rendezvous.torchrun.node import Node, State, unpack_node
from raftkv.rendezvous.torchrun.record_copy import RecordCopy
from raftkv.rendezvous.torchrun.settings import Settings
from raftkv.rendezvous.torchrun.tasks import Changes, cancel, first_of

if TYPE_CHECKING:
    from raftkv.client.kept_lease import AsyncKeptLease


class Presence:
    """Keeps one node's key up to date, and runs the coordinator while this node holds that role.

    `wanted` returns the value that the node's key should have, or None while the key should not be written.
    """

    def __init__(
        self,
        kv: ClientOperations,
        settings: Settings,
        record: RecordCopy,
        changes: Changes,
        wanted: Callable[[], Node | None],
    ) -> None:
        self.lease_id = draw_lease_id()
        self.published: Node | None = None
        """The value that the node's key has in the cluster, or None while that is unknown."""
        self.attempted: Node | None = None
        """The last value that was written to the node's key, or may have been written."""
        self.lapses = 0
        """How many times the node's lease may have expired."""
        self._kv = kv
        self._settings = settings
        self._record = record
        self._changes = changes
        self._wanted = wanted
        self._lead: KeyValue | None = None
        """The coordinator's key, while this agent holds it."""
        self._returned_at = float("-inf")
        self._written_in = 0
        """The generation in which the node's key was last written or found."""
        self._tasks: list[asyncio.Future[Any]] = []
        self._error: RaftKVError | None = None
        self._error_at = float("-inf")
        self._is_in_touch = True
        self._trouble_began_at = 0.0

    @property
    def absent_s(self) -> float:
        """How long this node has known that it is out of contact with its run; 0 while it is in contact."""
        return 0.0 if self._is_in_touch else monotonic() - self._trouble_began_at

    @property
    def trouble(self) -> RaftKVError | None:
        """The error that keeps this node out of contact with its run, or None.

        An error stays visible for two retry pauses, so that a request that fails at every attempt counts too.
        """
        return None if self._is_in_touch and monotonic() > self._error_at + 2 * PAUSE_S else self._error

    def start(self) -> None:
        works = (self._record.follow, self._hold_lease, self._coordinate)
        self._tasks = self._tasks or [asyncio.ensure_future(self._repeat(work)) for work in works]

    def check(self) -> None:
        """Raise the exception that has stopped a background task, if any. Errors of the cluster never stop a task."""
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()

    async def stop(self, timeout: float) -> None:
        """Cancel the tasks and revoke the lease, so that other nodes need not wait for its expiry.

        Raises RaftKVError.
        """
        tasks, self._tasks = self._tasks, []
        await cancel(tasks)
        try:
            if tasks:
                await self._kv.lease_revoke(self.lease_id, timeout=timeout)
        except LeaseNotFound:
            pass  # it has expired

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await work()
            except RaftKVError as error:
                self._on_trouble(error)
                await asyncio.sleep(PAUSE_S)
                # This makes `_keep_keys` read the node's key again, which clears the trouble if only this one request
                # has failed.
                self.published = None
                self._changes.notify()

    def _on_trouble(self, error: RaftKVError) -> None:
        if self._is_in_touch:
            self._trouble_began_at = monotonic()
        self._error, self._error_at, self._is_in_touch = error, monotonic(), False
        if isinstance(error, ClusterMismatch):
            self._record.on_other_cluster()
        self._changes.notify()

    async def _hold_lease(self) -> None:
        # A shared lease is renewed if it still exists, and is not revoked when it may have expired. Nothing expires
        # while the cluster has no leader, so the node keeps its place through such an outage.
        ttl_s = self._settings.lost_after_s
        timeout_s = min(self._kv._timeout_s, max(ttl_s / 3, PAUSE_S))
        async with self._kv.lease(ttl_s, shared_id=self.lease_id, timeout=timeout_s) as lease:
            try:
                await first_of(lease.lost.wait(), self._repeat(lambda: self._keep_keys(lease)))
            finally:
                self.published = self._lead = None
        self.lapses += 1
        self._on_trouble(why_lost(lease))

    async def _keep_keys(self, lease: "AsyncKeptLease") -> None:
        """Make sure that the node's key is current and that a coordinator exists, then wait until that may change."""
        await self._changes.until(self._wanted)
        run, keys = self._record.run, self._record.keys
        assert run is not None, "it has entered a generation"
        own_key, lead_key = keys.nodes(run.generation) + f"{lease.id:x}".encode(), keys.coordinator(run.generation)
        take_over = self._kv.txn().if_(missing(lead_key)).then(Put(lead_key, "", lease=lease.id))
        stored, lead, revision = None, [], 0
        # After an error or a deletion, the keys may or may not exist, so they are read first.
        if self.published is None and self._written_in == run.generation:
            own, leading = await read(self._kv, Get(own_key), Get(lead_key))
            stored = unpack_node(own.kvs[0].value) if own.kvs else None
            lead, revision = leading.kvs, own.revision
            if stored is None:
                self._returned_at = monotonic()
        node = self._wanted()
        if node is None or self._has_left(run.generation):
            return
        if not _is_up_to_date(stored, node):
            put = Put(own_key, node.pack(), lease=run.generation if node.state == State.FINISHED else lease.id)
            before, self.attempted = self.attempted, node
            done = await self._record.write(put, take_over, Get(lead_key), ends_work=node.round > 0)
            if done is None:
                self.attempted = before
                return
            stored, lead, revision = node, done.kvs, done.revision
        elif not lead:
            done_too = await reserve.commit(self._kv, self._kv.txn().then(take_over, Get(lead_key)), ends_work=True)
            lead = ranges_of(done_too)[0].kvs
        self._lead = lead[0] if lead[0].lease == lease.id else None
        self.published, self._written_in, self._is_in_touch = stored, run.generation, True
        self._changes.notify()

        def is_outdated() -> bool:
            return not _is_up_to_date(self.published, self._wanted()) or self._has_left(run.generation)

        deletions = (self._deleted(key, revision) for key in (own_key, lead_key))
        if await first_of(*deletions, self._changes.until(is_outdated)):
            self.published = None

    async def _deleted(self, key: bytes, revision: Revision) -> bool:
        """Wait until the key is deleted after this revision, or may have been. Returns True.

        This uses a watch, because a waiting request would ping its member four times a second for the whole job.
        """
        with suppress(WatchCompacted):
            async with self._kv.watch(key, start_revision=revision + 1, only="delete") as watch:
                async for _ in watch:
                    break
        return True

    def _has_left(self, generation: int) -> bool:
        return self._record.end is not None or self._record.run is None or self._record.run.generation != generation

    async def _coordinate(self) -> None:
        """Wait until this agent holds the coordinator's key, then coordinate for as long as it does."""
        await self._changes.until(lambda: self._lead is not None and self._record.end is None)
        key, run = self._lead, self._record.run
        assert key is not None and run is not None, "it has entered a generation"

        def is_over() -> bool:
            return self._lead is None or self._lead.create_revision != key.create_revision

        if key.key != self._record.keys.coordinator(run.generation):
            self._lead = None  # the key belongs to a past generation
            return
        coordinator = Coordinator(self._kv, self._settings, self._record, self._changes, key, lambda: self._returned_at)
        await first_of(
            self._repeat(lambda: coordinator.run(run.generation)),
            self._changes.until(lambda: is_over() or self._has_left(run.generation)),
        )


def _is_up_to_date(stored: Node | None, node: Node | None) -> bool:
    """Whether the stored value already tells the coordinator all that `node` would.

    The step from WAITING to TRAINING needs no write: a node that has a rank in a later round counts as training.
    """
    if stored is None or node is None:
        return False
    has_begun = stored.state == State.WAITING and node.state == State.TRAINING and stored.round < node.round
    return stored == node or has_begun
