"""Errors of the recipes: locks, pools, jobs, rendezvous. Import them from raftkv.errors."""

from raftkv.errors.base import InvalidRequest, RaftKVError


class NotAcquired(RaftKVError):
    """Not acquired within the timeout; the request has left the queue.

    Locks, semaphores, barriers, claims and pool requests raise it; the message says what was awaited. Try again, or
    allow a longer timeout. For a lock, `raftkv lock NAME --queue` shows who holds it. `details` may have the `name` of
    what was requested, or the `id` of a pool request.
    """

    code = "not_acquired"
    default_message = "Not acquired within the timeout; the request has left the queue."


class LockLost(RaftKVError):
    """A lock, claim or grant is no longer held: its lease expired or could not be renewed.

    Another client may hold it already, so stop the work that relied on it.
    """

    code = "lock_lost"
    default_message = "A lock, claim or grant is no longer held: its lease expired or could not be renewed."


class NotHeld(RaftKVError):
    """The lock, claim or grant is not held, so it cannot be released.

    It was never acquired, was released before, or belongs to the parent of this forked process. Release it once,
    through the object that acquired it.
    """

    code = "not_held"
    default_message = "The lock, claim or grant is not held, so it cannot be released."


# Pools.


class PoolNotFound(RaftKVError):
    """There is no pool with this name.

    Check the name, or create the pool first.
    """

    code = "pool_not_found"
    default_message = "There is no pool with this name."


class PoolExists(RaftKVError):
    """A pool with this name already exists.

    Creating a pool raises it. Choose another name, or change the existing pool.
    """

    code = "pool_exists"
    default_message = "A pool with this name already exists."


class PoolBusy(RaftKVError):
    """The pool cannot be deleted: it has grants or waiting requests.

    Wait until the grants are released and no request is waiting, then delete the pool.
    """

    code = "pool_busy"
    default_message = "The pool cannot be deleted: it has grants or waiting requests."


class DemandTooLarge(InvalidRequest):
    """The request exceeds the capacity of the pool or the quota of the tenant.

    Waiting would not help. Ask for less, or have the capacity or the quota raised.
    """

    code = "demand_too_large"
    default_message = "The request exceeds the capacity of the pool or the quota of the tenant."


class PoolRequestExists(RaftKVError):
    """Another request already uses this id.

    Give each pool request an id of its own.
    """

    code = "pool_request_exists"
    default_message = "Another request already uses this id."


class PoolRequestNotFound(RaftKVError):
    """There is no request with this id.

    The request was released or withdrawn, has waited too long, or its lease has expired or was revoked. Make a new
    request.
    """

    code = "pool_request_not_found"
    default_message = "There is no request with this id."


class TooManyPoolRequests(RaftKVError):
    """The maximum number of pool requests (pool_requests_max), a share of it, or the quota of a role is reached.

    Both granted and waiting requests count. Release or withdraw some, or have the limit raised.
    """

    code = "too_many_pool_requests"
    default_message = (
        "The maximum number of pool requests (pool_requests_max), a share of it, or the quota of a role is reached."
    )


# Jobs.


class JobNotFound(RaftKVError):
    """There is no job with this id.

    Check the id and the name of the queue. The job may also have been deleted.
    """

    code = "job_not_found"
    default_message = "There is no job with this id."


class JobState(RaftKVError):
    """This operation is not allowed in the job's current state.

    Read the job again before you decide what to do. `details` usually has its `state`.
    """

    code = "job_state"
    default_message = "This operation is not allowed in the job's current state."


# Rendezvous.


class QueueEmpty(RaftKVError):
    """The rendezvous queue is empty.

    A pop that does not block raises it. Try again later, or use a blocking pop.
    """

    code = "queue_empty"
    default_message = "The rendezvous queue is empty."
