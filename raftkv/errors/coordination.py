"""Errors of the recipes: locks, pools, jobs, rendezvous. Import them from raftkv.errors."""

from raftkv.errors.base import InvalidRequest, RaftKVError


class NotAcquired(RaftKVError):
    """Not acquired within the timeout; the request has left the queue."""

    # details: name
    code = "not_acquired"


class LockLost(RaftKVError):
    """A lock, claim or grant is no longer held: its lease expired or could not be renewed."""

    code = "lock_lost"


class NotHeld(RaftKVError):
    """The lock, claim or grant is not held, so it cannot be released."""

    code = "not_held"


# Pools.


class PoolNotFound(RaftKVError):
    """There is no pool with this name."""

    code = "pool_not_found"


class PoolExists(RaftKVError):
    """A pool with this name already exists."""

    code = "pool_exists"


class PoolBusy(RaftKVError):
    """The pool cannot be deleted: it has grants or waiting requests."""

    code = "pool_busy"


class DemandTooLarge(InvalidRequest):
    """The request exceeds the capacity of the pool or the quota of the tenant."""

    code = "demand_too_large"


class PoolRequestExists(RaftKVError):
    """Another request already uses this id."""

    code = "pool_request_exists"


class PoolRequestNotFound(RaftKVError):
    """There is no request with this id."""

    code = "pool_request_not_found"


class TooManyPoolRequests(RaftKVError):
    """The maximum number of pool requests (pool_requests_max), a share of it, or the quota of a role is reached."""

    code = "too_many_pool_requests"


# Jobs.


class JobNotFound(RaftKVError):
    """There is no job with this id."""

    code = "job_not_found"


class JobState(RaftKVError):
    """This operation is not allowed in the job's current state."""

    # details: state
    code = "job_state"


# Rendezvous.


class QueueEmpty(RaftKVError):
    """The rendezvous queue is empty."""

    code = "queue_empty"
