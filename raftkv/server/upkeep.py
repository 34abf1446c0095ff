"""The leader's upkeep of jobs and queues, because all workers may be busy: lost workers, time limits and delays.

Each claim of a job, each time limit and each delay is a key on a lease (client/recipes/jobs/table.py). So the leader's
clock decides, and the end of a lease tells which job to look at. Nothing is read periodically, and without jobs there
is nothing to do. What has to be done is decided by the code that workers use, too (client/recipes/jobs/upkeep.py).

Keys of other programs can have the same names, and the member acts with all rights. So it changes nothing below a
prefix that is not known to be a queue (client/recipes/queue_mark.py), and there only what it has decoded.

Followers remember such keys for a while, because a leader may fail before it has looked. A new leader also looks once
at each queue that has such keys now. That finds what an older version has left over.
"""

import asyncio
import logging
import re
from collections import OrderedDict
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Callable, Final, Iterator, NamedTuple

from raftkv.errors import InvalidRequest, NotANumber, RaftKVError, RequestTooLarge
from raftkv.wire.identity import MEMBER

if TYPE_CHECKING:
    from raftkv.client.recipes.jobs.upkeep import Upkeep
    from raftkv.server.api.local import LocalApi  # it needs lmdb, which raftkv.testing does without
    from raftkv.server.member_client import MemberClient

logger = logging.getLogger("raftkv.daemon.upkeep")

REMEMBERED_S: Final = 60.0
KEYS_MAX: Final = 100_000
RETRY_S: Final = 1.0  # after an error, as when the leader is overloaded
TOGETHER: Final = 32
LEASES_PER_STEP: Final = 1_000
# Between the steps of a new leader's first look, which is less urgent than the requests of clients.
PAUSE_S: Final = 0.01

# The claim of a job or an item, or a job's time limit, progress limit or delay, or itself. Other keys may look the
# same.
_KEY: Final = re.compile(rb".+/(?:c/[^/]+|[tpdj])/[^/]+", re.DOTALL)
_LASTING: Final = (InvalidRequest, NotANumber, RequestTooLarge)


class Lost(NamedTuple):
    """A key that has ended with its lease. `owner` is the user of the lease or, without one, the key's queue."""

    key: bytes
    owner: str | bytes
    since_s: float


class LostKeys:
    """The keys to look at. Their owners take turns, so that one with many keys does not delay the others."""

    def __init__(self) -> None:
        self._by_owner: OrderedDict[str | bytes, OrderedDict[bytes, Lost]] = OrderedDict()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, lost: Lost) -> None:
        """Above KEYS_MAX, an owner with at least half of an equal share loses its oldest key."""
        keys = self._by_owner.setdefault(lost.owner, OrderedDict())
        self._count += keys.pop(lost.key, None) is None
        keys[lost.key] = lost
        if self._count > KEYS_MAX and len(keys) > KEYS_MAX // (2 * len(self._by_owner)):
            is_only_key = len(keys) == 1  # there are very many owners
            self._take_from(next(iter(self._by_owner)) if is_only_key else lost.owner)

    def take(self) -> Lost:
        """The oldest key of the owner whose turn it is."""
        owner = next(iter(self._by_owner))
        self._by_owner.move_to_end(owner)
        return self._take_from(owner)

    def forget(self, before_s: float) -> None:
        """Forget the keys that were lost before this time."""
        for owner, keys in list(self._by_owner.items()):
            while keys and next(iter(keys.values())).since_s < before_s:
                self._take_from(owner)

    def _take_from(self, owner: str | bytes) -> Lost:
        keys = self._by_owner[owner]
        _, lost = keys.popitem(last=False)
        self._count -= 1
        if not keys:
            del self._by_owner[owner]
        return lost


class JobUpkeep:
    """The upkeep by one member."""

    def __init__(self, api: "LocalApi", is_leading: Callable[[], bool]) -> None:
        self._api = api
        self._is_leading = is_leading
        self._lost = LostKeys()
        self._forget_at = 0.0
        self._has_looked = False  # at all queues, since this member leads
        self._retry_at = 0.0
        self._task: asyncio.Task[None] | None = None
        self._client: MemberClient | None = None

    def tick(self) -> None:
        """Take the keys that were lost. The leader begins to look at them. Call it several times a second."""
        loop = asyncio.get_running_loop()
        now, is_leading = loop.time(), self._is_leading()
        lost_keys = self._api.view.leases.lost_keys
        while lost_keys:
            key, user = lost_keys.popleft()
            if _KEY.fullmatch(key):
                self._lost.add(Lost(key, user or next(jobs_of(key))[0], now))
        if not is_leading:
            if now >= self._forget_at:
                self._lost.forget(now - REMEMBERED_S)
                self._forget_at = now + REMEMBERED_S / 10
            self.stop()
        elif self._task is None and now >= self._retry_at and (self._lost or not self._has_looked):
            self._task = loop.create_task(self._run())

    def stop(self) -> None:
        """This member does not lead any more, or ends."""
        self._has_looked = False
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            while self._lost:
                # A key that fails again and again must not pause the others.
                if not any(
                    await asyncio.gather(*(self._look_at_next() for _ in range(min(TOGETHER, len(self._lost)))))
                ):
                    self._retry_at = asyncio.get_running_loop().time() + RETRY_S
                    return
            if not self._has_looked:
                await self._look_at_queues()
                self._has_looked = True
        except Exception as error:
            level = logging.DEBUG if isinstance(error, RaftKVError) else logging.ERROR
            logger.log(level, "the upkeep of jobs has to wait", exc_info=True)
            self._retry_at = asyncio.get_running_loop().time() + RETRY_S
        finally:
            self._task = None

    async def _look_at_next(self) -> bool:
        """Do what has to be done because the next key was lost. False: it is tried again later."""
        lost = self._lost.take()  # it can be lost again meanwhile
        key = lost.key
        try:
            for prefix, name in jobs_of(key):
                with _logging_lasting_errors(key):
                    await self._look_in(prefix, name, key)
        except asyncio.CancelledError:
            self._lost.add(lost)  # for the next leader, which may be this member
            raise
        except RaftKVError:
            self._lost.add(lost)
            return False
        return True

    async def _look_in(self, prefix: bytes, name: bytes, key: bytes) -> None:
        """As `_look_at_next`, for one queue and one job that the key may belong to."""
        has_key, job, item = self._api.view.has_key, prefix + b"j/" + name, prefix + b"i" + key[len(prefix) + 1 :]
        is_of_job = key == job or await has_key(job)
        is_of_item = key.startswith(prefix + b"c/") and await has_key(item)
        upkeep = await self._upkeep_of(prefix, name) if is_of_job or is_of_item else None
        if upkeep is None:
            return
        from raftkv.client.recipes.jobs.model import as_id
        from raftkv.client.recipes.queue import item_number

        if is_of_job and (job_id := as_id(name)):
            await upkeep.settle(job_id)
        if is_of_item and item_number(item[len(prefix) + 2 :]):
            await upkeep.announce(item)

    async def _look_at_queues(self) -> None:
        """Look at everything in the queues that have workers, time limits or delays now."""
        found: dict[bytes, bytes] = {}  # the id of one job by the prefix
        leases = self._api.view.leases
        ids = list(leases)
        for first in range(0, len(ids), LEASES_PER_STEP):
            held = [lease for lease_id in ids[first : first + LEASES_PER_STEP] if (lease := leases.get(lease_id))]
            keys = [key for lease in held for key in lease.keys if _KEY.fullmatch(key)]
            found.update(pair for key in keys for pair in jobs_of(key))
            await asyncio.sleep(PAUSE_S)
        for prefix, name in found.items():
            with _logging_lasting_errors(prefix):
                if (upkeep := await self._upkeep_of(prefix, name)) is not None:
                    await upkeep.look_at_all()
                    await asyncio.sleep(PAUSE_S)

    async def _upkeep_of(self, prefix: bytes, name: bytes) -> "Upkeep | None":
        """That of one queue. None if the prefix is not known to be a queue."""
        # Each queue has a counter. So members without queues never load the recipes, which takes long enough to need a
        # thread.
        if not await self._api.view.has_key(prefix + b"n"):
            return None
        if self._client is None:
            await asyncio.to_thread(import_module, "raftkv.client.recipes.jobs.upkeep")
            await asyncio.to_thread(import_module, "raftkv.client.recipes.queue_mark")
            await asyncio.to_thread(import_module, "raftkv.server.member_client")
            from raftkv.server.member_client import MemberClient

            # Each change is conditional, so reads of what is applied here are enough.
            self._client = MemberClient(self._api, MEMBER, reads_here=True)
        from raftkv.client.recipes.jobs.table import JobTable
        from raftkv.client.recipes.jobs.upkeep import Upkeep
        from raftkv.client.recipes.queue_mark import is_queue

        return Upkeep(JobTable(self._client, prefix)) if await is_queue(self._client, prefix, name) else None


@contextmanager
def _logging_lasting_errors(key: bytes) -> Iterator[None]:
    """Log an error that another attempt would meet again, so that one damaged queue does not hold up the others."""
    try:
        yield
    except Exception as error:
        if isinstance(error, RaftKVError) and not isinstance(error, _LASTING):
            raise
        logger.exception("the upkeep of jobs has failed at %r", key)


def jobs_of(key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """The prefix of the queue and the id of the job that a key may belong to. Names of queues can contain slashes."""
    parts = key.rsplit(b"/", 3)
    if len(parts) == 4 and parts[1] == b"c":
        yield parts[0] + b"/", parts[2]
    if parts[-2] in (b"t", b"p", b"d", b"j"):
        yield b"/".join(parts[:-2]) + b"/", parts[-1]
