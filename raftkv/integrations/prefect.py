"""For flows and tasks of Prefect 3: grants of a pool, and the locks of its transactions and caches."""

import asyncio
import os
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, Iterator, Mapping, NamedTuple

import raftkv
from raftkv.errors import DeadlineExceeded, LockLost, MissingExtra, NotAcquired, RaftKVError
from raftkv.integrations.shared_client import shared_client
from raftkv.integrations.waiting import Log, PoolBlocks

try:
    from prefect.context import FlowRunContext, TaskRunContext
    from prefect.exceptions import MissingContextError
    from prefect.locking.protocol import LockManager as LockManagerProtocol
    from prefect.logging import get_logger, get_run_logger
except ImportError as error:
    raise MissingExtra(f"this needs Prefect 3 ({error}): pip install '.[prefect]' in raftkv's clone") from None

WAIT_S: Final = 60.0

logger = get_logger("raftkv")


class PoolGrant(PoolBlocks):
    """A context manager that waits for a grant of a pool, and holds it during a `with` or `async with` block.

    Each block gets its own grant, so threads and tasks can share one object. The log of the run says why it waits. The
    grant and the errors are those of `Pool.acquire`.

    Args:
        pool: The name of the pool.
        demand: The amount of each resource, such as `{"gpu": 2}`.
        **options: Further arguments of `Pool.acquire`.

    Examples:
        ```python
        @task
        def train():
            with PoolGrant("gpu", {"gpu": 2}, weight=10) as grant:
                print(grant.machine)
        ```
    """

    def __init__(self, pool: str, demand: Mapping[str, int], **options: Any) -> None:
        super().__init__(pool, demand, options, _owner_and_log)


def _owner_and_log() -> tuple[list[str], Log]:
    owner = ["prefect"]
    if (context := FlowRunContext.get()) and context.flow and context.flow_run:
        owner += [context.flow.name, context.flow_run.name]
    if context := TaskRunContext.get():
        owner.append(context.task.name)
    try:
        return owner, get_run_logger().info
    except MissingContextError:
        return owner, logger.info


class _Held(NamedTuple):
    lock: raftkv.AsyncLock
    expiry: "asyncio.Task[None] | None"


_held: dict[tuple[int, str, str], _Held] = {}
"""The held locks, by process id, name and holder. Managers keep no state, because Prefect copies and pickles them."""


@dataclass(frozen=True)
class LockManager(LockManagerProtocol):
    """A Prefect lock manager for `IsolationLevel.SERIALIZABLE`, whose locks are held in the cluster.

    A lock lasts until it is released, or until `ttl` seconds after its holder's process has failed. Waiters are served
    in order. The methods are those of Prefect's protocol, and raise RaftKVError if the cluster does not answer.

    Attributes:
        prefix: The prefix of the locks' names. The lock of a key is `kv.lock(prefix + key)`.
        ttl: The seconds until a lock is free if its holder's process fails.

    Examples:
        ```python
        policy = INPUTS.configure(isolation_level=IsolationLevel.SERIALIZABLE, lock_manager=LockManager())
        ```
    """

    prefix: str = "prefect/"
    ttl: float = 10.0

    # Prefect may acquire in a coroutine and release in a thread. So all locks live in the client's own event loop.

    def acquire_lock(
        self, key: str, holder: str, acquire_timeout: float | None = None, hold_timeout: float | None = None
    ) -> bool:
        with self._acquiring(self.prefix + key, holder, acquire_timeout, hold_timeout) as acquired:
            return acquired.result()

    async def aacquire_lock(
        self, key: str, holder: str, acquire_timeout: float | None = None, hold_timeout: float | None = None
    ) -> bool:
        with self._acquiring(self.prefix + key, holder, acquire_timeout, hold_timeout) as acquired:
            return await asyncio.wrap_future(acquired)

    def release_lock(self, key: str, holder: str) -> None:
        kv, name = shared_client(), self.prefix + key
        if kv.start(lambda _: _release(name, holder)).result():
            return
        for entry in kv.lock(name).queue()[:1]:
            if entry.owner != holder.encode():
                raise ValueError(f"the lock of {key!r} is held by {entry.owner.decode()!r}, not by {holder!r}")
            kv.delete(entry.key)  # the same holder has acquired it in another process

    def is_locked(self, key: str) -> bool:
        return bool(shared_client().lock(self.prefix + key).queue())

    def is_lock_holder(self, key: str, holder: str) -> bool:
        return any(entry.owner == holder.encode() for entry in shared_client().lock(self.prefix + key).queue()[:1])

    def wait_for_lock(self, key: str, timeout: float | None = None) -> bool:
        released = shared_client().start(lambda kv: _wait_for_release(kv, self.prefix + key, timeout))
        try:
            return released.result()
        finally:
            released.cancel()

    async def await_for_lock(self, key: str, timeout: float | None = None) -> bool:
        return await asyncio.wrap_future(
            shared_client().start(lambda kv: _wait_for_release(kv, self.prefix + key, timeout))
        )

    @contextmanager
    def _acquiring(
        self, name: str, holder: str, timeout_s: float | None, hold_s: float | None
    ) -> "Iterator[Future[bool]]":
        async def acquire(kv: raftkv.AsyncClient) -> bool:
            lock = kv.lock(name, ttl=self.ttl, owner=holder)
            if any(entry.owner == holder.encode() for entry in (await lock.queue())[:1]):
                return True
            await _release(name, holder)  # forget a lock that this holder has lost
            try:
                await lock.acquire(timeout_s)
            except NotAcquired:
                return False
            expiry = None if hold_s is None else asyncio.create_task(_expire(name, holder, hold_s))
            _held[os.getpid(), name, holder] = _Held(lock, expiry)
            return True

        acquired = shared_client().start(acquire)
        try:
            yield acquired
        except BaseException:  # a run that was cancelled or timed out must not get the lock afterwards
            acquired.cancel()
            shared_client().start(lambda _: _release(name, holder))
            raise


async def _release(name: str, holder: str) -> bool:
    """Release a lock of this process. Returns whether the process held it until now."""
    held = _held.pop((os.getpid(), name, holder), None)
    if held is None:
        return False
    if held.expiry is not None and held.expiry is not asyncio.current_task():
        held.expiry.cancel()
    try:
        await held.lock.release()
    except LockLost as error:
        logger.warning("%s", error)
        return False
    return True


async def _expire(name: str, holder: str, hold_s: float) -> None:
    await asyncio.sleep(hold_s)
    with suppress(RaftKVError):  # if the release fails, the lock expires with its lease
        await _release(name, holder)


async def _wait_for_release(kv: raftkv.AsyncClient, name: str, timeout_s: float | None) -> bool:
    """Wait until the current holder has released the lock. Returns False after the timeout.

    It does not wait for a free lock: the next waiter gets the lock in the same moment, so it may never be free.
    """
    for entry in (await kv.lock(name).queue())[:1]:
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    with suppress(DeadlineExceeded):
                        await kv.wait(entry.key, until="deleted", timeout=WAIT_S)
                        break
        except TimeoutError:
            return False
    return True
