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
from contextlib import contextmanager
from importlib import import_module
from itertools import islice
from typing import TYPE_CHECKING, Callable, Final, Iterator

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


class JobUpkeep:
    """The upkeep by one member."""

    def __init__(self, api: "LocalApi", is_leading: Callable[[], bool]) -> None:
        self._api = api
        self._is_leading = is_leading
        self._lost: dict[bytes, float] = {}  # keys that have ended with their leases, and since when; the oldest first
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
            key = lost_keys.popleft()
            if _KEY.fullmatch(key):
                self._lost[key] = now
        while self._lost:
            oldest = next(iter(self._lost))
            is_old = not is_leading and now - self._lost[oldest] > REMEMBERED_S
            if not is_old and len(self._lost) <= KEYS_MAX:
                break
            del self._lost[oldest]
        if not is_leading:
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
                keys = list(islice(self._lost, TOGETHER))
                if not all(await asyncio.gather(*map(self._look_at, keys))):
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

    async def _look_at(self, key: bytes) -> bool:
        """Do what has to be done because this key was lost. False: try it again later."""
        since = self._lost.pop(key, 0.0)  # it can be lost again meanwhile
        try:
            for prefix, name in jobs_of(key):
                with _logging_lasting_errors(key):
                    await self._look_in(prefix, name, key)
        except asyncio.CancelledError:
            self._lost.setdefault(key, since)  # for the next leader, which may be this member
            raise
        except RaftKVError:
            self._lost.setdefault(key, since)
            return False
        return True

    async def _look_in(self, prefix: bytes, name: bytes, key: bytes) -> None:
        """As `_look_at`, for one queue and one job that the key may belong to."""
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
