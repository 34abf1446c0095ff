"""raftkv: a Raft consensus key-value store. This module is the public client library (docs/client.md).

`async with raftkv.connect("a:2379,b:2379") as kv:` or `with raftkv.Client("a:2379") as kv:`. Names are loaded at their
first use, so that the command line starts without asyncio and the server without the client.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.client.aio.watch import AsyncWatch as AsyncWatch
    from raftkv.client.blocking.barrier import Barrier as Barrier
    from raftkv.client.blocking.barrier import DoubleBarrier as DoubleBarrier
    from raftkv.client.blocking.counter import Counter as Counter
    from raftkv.client.blocking.election import Election as Election
    from raftkv.client.blocking.group import Group as Group
    from raftkv.client.blocking.jobs import JobClaim as JobClaim
    from raftkv.client.blocking.jobs import Jobs as Jobs
    from raftkv.client.blocking.kept_lease import KeptLease
    from raftkv.client.blocking.lock import Lock as Lock
    from raftkv.client.blocking.pool import Grant as Grant
    from raftkv.client.blocking.pool import Pool as Pool
    from raftkv.client.blocking.queue import Claim as Claim
    from raftkv.client.blocking.queue import Queue as Queue
    from raftkv.client.blocking.rendezvous import Store as Store
    from raftkv.client.blocking.semaphore import Semaphore as Semaphore
    from raftkv.client.blocking.verbs import Guarded as Guarded
    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.results import (
        DeleteResult,
        GrantedLease,
        KeyValue,
        LeaseInfo,
        Member,
        PutResult,
        RangeResult,
        TxnResult,
        WaitResult,
    )
    from raftkv.client.threads.watch import Watch as Watch
    from raftkv.client.tls import Tls
    from raftkv.client.txn import (
        CreateRevision,
        Delete,
        Get,
        Lease,
        ModRevision,
        Put,
        Range,
        Value,
        Version,
        exists,
        missing,
    )
    from raftkv.client.txn import Txn as Txn
    from raftkv.client.verbs import AsyncGuarded as AsyncGuarded
    from raftkv.client.watch_state import Event, WatchBatch
    from raftkv.errors import *  # noqa: F403
    from raftkv.errors import FencingTokenStale, LockLost, NotAcquired, NotHeld, RaftKVError, WatchCompacted
    from raftkv.integrations.filelock import FileLock as FileLock
    from raftkv.recipes.barrier import AsyncBarrier as AsyncBarrier
    from raftkv.recipes.barrier import AsyncDoubleBarrier as AsyncDoubleBarrier
    from raftkv.recipes.clients import AsyncClient, connect
    from raftkv.recipes.counter import AsyncCounter as AsyncCounter
    from raftkv.recipes.election import AsyncElection as AsyncElection
    from raftkv.recipes.election import Leader as Leader
    from raftkv.recipes.group import AsyncGroup as AsyncGroup
    from raftkv.recipes.group import GroupMember as GroupMember
    from raftkv.recipes.job_model import Job as Job
    from raftkv.recipes.job_options import NewJob as NewJob
    from raftkv.recipes.jobs import AsyncJobClaim as AsyncJobClaim
    from raftkv.recipes.jobs import AsyncJobs as AsyncJobs
    from raftkv.recipes.lock import AsyncLock as AsyncLock
    from raftkv.recipes.lock import Holder as Holder
    from raftkv.recipes.pool import AsyncGrant as AsyncGrant
    from raftkv.recipes.pool import AsyncPool as AsyncPool
    from raftkv.recipes.queue import AsyncClaim as AsyncClaim
    from raftkv.recipes.queue import AsyncQueue as AsyncQueue
    from raftkv.recipes.queue import Item as Item
    from raftkv.recipes.rendezvous import AsyncStore as AsyncStore
    from raftkv.recipes.semaphore import AsyncSemaphore as AsyncSemaphore
    from raftkv.recipes.threads_client import Client

__version__ = "0.3.1"

_NAMES = {
    "client.blocking.barrier": "Barrier DoubleBarrier",
    "recipes.threads_client": "Client",
    "client.blocking.counter": "Counter",
    "client.blocking.election": "Election",
    "client.blocking.group": "Group",
    "client.blocking.verbs": "Guarded",
    "client.blocking.jobs": "JobClaim Jobs",
    "client.blocking.kept_lease": "KeptLease",
    "client.blocking.lock": "Lock",
    "client.blocking.pool": "Grant Pool",
    "client.blocking.queue": "Claim Queue",
    "client.blocking.rendezvous": "Store",
    "client.blocking.semaphore": "Semaphore",
    "client.verbs": "AsyncGuarded",
    "client.kept_lease": "AsyncKeptLease",
    "client.results": "KeyValue PutResult DeleteResult RangeResult TxnResult WaitResult Member GrantedLease LeaseInfo",
    "client.tls": "Tls",
    "client.txn": "Value Version CreateRevision ModRevision Lease exists missing Put Delete Get Range Txn",
    "client.aio.watch": "AsyncWatch",
    "client.threads.watch": "Watch",
    "client.watch_state": "Event WatchBatch",
    "integrations.filelock": "FileLock",
    "recipes.barrier": "AsyncBarrier AsyncDoubleBarrier",
    "recipes.clients": "connect AsyncClient",
    "recipes.counter": "AsyncCounter",
    "recipes.election": "AsyncElection Leader",
    "recipes.group": "AsyncGroup GroupMember",
    "recipes.job_model": "Job",
    "recipes.job_options": "NewJob",
    "recipes.jobs": "AsyncJobClaim AsyncJobs",
    "recipes.lock": "AsyncLock Holder",
    "recipes.pool": "AsyncGrant AsyncPool",
    "recipes.queue": "AsyncClaim AsyncQueue Item",
    "recipes.rendezvous": "AsyncStore",
    "recipes.semaphore": "AsyncSemaphore",
}
"""What this module has, by its home. It also has all errors."""
_HOME = {name: f"raftkv.{module}" for module, names in _NAMES.items() for name in names.split()}

if not TYPE_CHECKING:  # type checkers find names that do not exist

    def __getattr__(name: str) -> Any:
        from importlib import import_module

        errors = import_module("raftkv.errors")
        value = getattr(import_module(_HOME[name]) if name in _HOME else errors, name, None)
        if value is None or not (name in _HOME or (isinstance(value, type) and issubclass(value, errors.RaftKVError))):
            raise AttributeError(f"module 'raftkv' has no attribute {name!r}")
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    from importlib.util import find_spec

    from raftkv.errors import all_codes

    names = {*globals(), *__all__, *_HOME, *(error.__name__ for error in all_codes().values())}
    return sorted(names if find_spec("filelock") else names - {"FileLock"})  # help() loads all of them


__all__ = [
    "connect",
    "Client",
    "AsyncClient",
    "NewJob",
    "KeyValue",
    "PutResult",
    "DeleteResult",
    "RangeResult",
    "TxnResult",
    "Member",
    "Event",
    "WatchBatch",
    "WaitResult",
    "WatchCompacted",
    "GrantedLease",
    "LeaseInfo",
    "Tls",
    "KeptLease",
    "AsyncKeptLease",
    "Value",
    "Version",
    "CreateRevision",
    "ModRevision",
    "Lease",
    "exists",
    "missing",
    "Put",
    "Delete",
    "Get",
    "Range",
    "RaftKVError",
    "FencingTokenStale",
    "NotAcquired",
    "LockLost",
    "NotHeld",
    "__version__",
]
