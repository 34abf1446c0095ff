"""raftkv: a Raft consensus key-value store. This module is the public client library (docs/client.md).

`async with raftkv.connect("a:2379,b:2379") as kv:` or `with raftkv.Client("a:2379") as kv:`. Names are loaded at their
first use, so that the command line starts without asyncio and the server without the client.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.client.guarded import AsyncGuarded as AsyncGuarded
    from raftkv.client.guarded_blocking import Guarded as Guarded
    from raftkv.client.kept_lease import AsyncKeptLease
    from raftkv.client.kept_lease_blocking import KeptLease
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
    from raftkv.client.watch import AsyncWatch as AsyncWatch
    from raftkv.client.watch_blocking import Watch as Watch
    from raftkv.client.watch_state import Event, WatchBatch
    from raftkv.errors import *  # noqa: F403
    from raftkv.errors import FencingTokenStale, LockLost, NotAcquired, NotHeld, RaftKVError, WatchCompacted
    from raftkv.integrations.filelock import FileLock as FileLock
    from raftkv.recipes.barrier import AsyncBarrier as AsyncBarrier
    from raftkv.recipes.barrier import AsyncDoubleBarrier as AsyncDoubleBarrier
    from raftkv.recipes.barrier import Barrier as Barrier
    from raftkv.recipes.barrier import DoubleBarrier as DoubleBarrier
    from raftkv.recipes.clients import AsyncClient, connect
    from raftkv.recipes.clients_blocking import Client
    from raftkv.recipes.counter import AsyncCounter as AsyncCounter
    from raftkv.recipes.counter import Counter as Counter
    from raftkv.recipes.election import AsyncElection as AsyncElection
    from raftkv.recipes.election import Election as Election
    from raftkv.recipes.election import Leader as Leader
    from raftkv.recipes.group import AsyncGroup as AsyncGroup
    from raftkv.recipes.group import Group as Group
    from raftkv.recipes.group import GroupMember as GroupMember
    from raftkv.recipes.job_model import Job as Job
    from raftkv.recipes.job_options import NewJob as NewJob
    from raftkv.recipes.jobs import AsyncJobClaim as AsyncJobClaim
    from raftkv.recipes.jobs import AsyncJobs as AsyncJobs
    from raftkv.recipes.jobs_blocking import JobClaim as JobClaim
    from raftkv.recipes.jobs_blocking import Jobs as Jobs
    from raftkv.recipes.lock import AsyncLock as AsyncLock
    from raftkv.recipes.lock import Holder as Holder
    from raftkv.recipes.lock import Lock as Lock
    from raftkv.recipes.pool import AsyncGrant as AsyncGrant
    from raftkv.recipes.pool import AsyncPool as AsyncPool
    from raftkv.recipes.pool_blocking import Grant as Grant
    from raftkv.recipes.pool_blocking import Pool as Pool
    from raftkv.recipes.queue import AsyncClaim as AsyncClaim
    from raftkv.recipes.queue import AsyncQueue as AsyncQueue
    from raftkv.recipes.queue import Claim as Claim
    from raftkv.recipes.queue import Item as Item
    from raftkv.recipes.queue import Queue as Queue
    from raftkv.recipes.rendezvous import AsyncStore as AsyncStore
    from raftkv.recipes.rendezvous_blocking import Store as Store
    from raftkv.recipes.semaphore import AsyncSemaphore as AsyncSemaphore
    from raftkv.recipes.semaphore import Semaphore as Semaphore

__version__ = "0.3.1"

_NAMES = {
    "client.guarded": "AsyncGuarded",
    "client.guarded_blocking": "Guarded",
    "client.kept_lease": "AsyncKeptLease",
    "client.kept_lease_blocking": "KeptLease",
    "client.results": "KeyValue PutResult DeleteResult RangeResult TxnResult WaitResult Member GrantedLease LeaseInfo",
    "client.tls": "Tls",
    "client.txn": "Value Version CreateRevision ModRevision Lease exists missing Put Delete Get Range Txn",
    "client.watch": "AsyncWatch",
    "client.watch_blocking": "Watch",
    "client.watch_state": "Event WatchBatch",
    "integrations.filelock": "FileLock",
    "recipes.barrier": "AsyncBarrier AsyncDoubleBarrier Barrier DoubleBarrier",
    "recipes.clients": "connect AsyncClient",
    "recipes.clients_blocking": "Client",
    "recipes.counter": "AsyncCounter Counter",
    "recipes.election": "AsyncElection Election Leader",
    "recipes.group": "AsyncGroup Group GroupMember",
    "recipes.job_model": "Job",
    "recipes.job_options": "NewJob",
    "recipes.jobs": "AsyncJobClaim AsyncJobs",
    "recipes.jobs_blocking": "JobClaim Jobs",
    "recipes.lock": "AsyncLock Lock Holder",
    "recipes.pool": "AsyncGrant AsyncPool",
    "recipes.pool_blocking": "Grant Pool",
    "recipes.queue": "AsyncClaim AsyncQueue Claim Queue Item",
    "recipes.rendezvous": "AsyncStore",
    "recipes.rendezvous_blocking": "Store",
    "recipes.semaphore": "AsyncSemaphore Semaphore",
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
