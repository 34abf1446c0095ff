"""The fields of the commands on the cluster, on pools and on users. layouts.py explains these views.

The answer to a command on the cluster is a Header, unless its class says what follows that.
"""

from typing import Any, Mapping, NamedTuple

from raftkv.common.units import NodeId, Revision, Term
from raftkv.wire.rows import RequestRow

# Clients send these. LIMITS has only `op` and `flags` (SERIALIZABLE), and its answer has {name: value}.


class LimitsSetCommand(NamedTuple):
    """LIMITS_SET: change limits of the cluster (limit_changes.py)."""

    op: int
    sequence: int
    limits: dict[str, int]


class AlarmCommand(NamedTuple):
    """ALARM: raise or clear an alarm. The answer has [[member, kind]] for that alarm, or []."""

    op: int
    sequence: int
    member: int  # It can be any number.
    kind: int  # The kinds are in alarms.py.
    on: bool


class DowngradeCommand(NamedTuple):
    """DOWNGRADE: announce a version, without any other effect.

    The answer says whether that has changed anything, because only one downgrade can be announced at a time.
    """

    op: int
    sequence: int
    version: str  # "" cancels the announcement.


# Only members propose these, with the sequence 0. EXPIRE_SESSIONS has no further field: with it, the leader deletes the
# sessions that have expired at the entry's time, and the answer has their count.


class CreateClusterCommand(NamedTuple):
    """CREATE_CLUSTER, the first leader's first entry."""

    op: int
    sequence: int
    cluster_id: int
    cluster_name: str
    members: list[list[Any]]  # Each has a node id, a name and a peer address.
    settings: Any = None  # settings.py reads them.


class PublishMemberCommand(NamedTuple):
    """PUBLISH_MEMBER."""

    op: int
    sequence: int
    node_id: NodeId
    name: str
    incarnation: int | str | bytes
    client_address: str
    peer_address: str
    version: str
    priority: int = 0  # The member with the highest one is preferred as the leader.


class RecordMemberCommand(NamedTuple):
    """RECORD_MEMBER: the leader records a member before a configuration names it."""

    op: int
    sequence: int
    node_id: NodeId
    name: str
    peer_address: str
    wants_vote: bool


class ForgetMemberCommand(NamedTuple):
    """FORGET_MEMBER: the leader deletes the record of a member that no configuration names."""

    op: int
    sequence: int
    node_id: NodeId


class SetAlarmCommand(NamedTuple):
    """SET_ALARM."""

    op: int
    sequence: int
    node_id: NodeId
    on: bool  # It says whether that member's store is over its quota.


class LeaderLeasesCommand(NamedTuple):
    """EXPIRE_LEASES and CHECKPOINT_LEASES. The answer has the count of changed leases."""

    op: int
    sequence: int
    term: Term  # The leader of this term has proposed it. It is ignored in an entry of another term.
    # EXPIRE_LEASES has ids. CHECKPOINT_LEASES has [id, remaining_ms], which is the time that a new leader grants.
    leases: list[Any]


# Pools and users. POOLS has only `op` and `flags` (SERIALIZABLE). user_layouts.py has the others on users.


class NamedCommand(NamedTuple):
    """The beginning of each command on one pool, pool request, user or role. Read it with `view`.

    It is the whole of POOL_WHY, and of POOL_DELETE, whose pool must have no grants and no waiting requests.
    """

    op: int
    sequence_or_flags: int
    name: str


class PoolSetCommand(NamedTuple):
    """POOL_SET and POOL_CONFIGURE.

    POOL_CONFIGURE also has the flag REPLACE, and the settings `machines`, `share`, `tenant_weights` and `weight_max`
    (pool_changes.py).
    """

    op: int
    sequence: int
    pool: str
    flags: int  # With CREATE the pool must not exist. Otherwise it must.
    settings: Mapping[str, Any]  # These are the ones to change.


class PoolMachinesCommand(NamedTuple):
    """POOL_SET_MACHINES: as POOL_SET, with machines in the place of the capacity."""

    op: int
    sequence: int
    pool: str
    flags: int
    settings: Mapping[str, Any]
    machines: Mapping[str, Mapping[str, int] | None]  # Each has the amount of each resource. None removes it.


class PoolRequestCommand(NamedTuple):
    """POOL_REQUEST, POOL_ASK and POOL_ASK_EXTENDED. Repeating the same request is idempotent.

    POOL_ASK also has the option `avoid`, a list of machines, and gives a request that exists the new options.

    POOL_ASK_EXTENDED can avoid more than FIRST_MACHINES_MAX machines, and has two further options for the pools'
    administrators. With `for_user`, the tenant is chosen and checked as if that user asked. With `restart`, the request
    must be granted, and its run limit counts from now.
    """

    op: int
    sequence: int
    request_id: str
    lease: int
    demand: dict[str, dict[str, int]]  # The amount of each resource, by pool.
    options: dict[str, Any]


class PoolReleaseCommand(NamedTuple):
    """POOL_RELEASE."""

    op: int
    sequence: int
    request_id: str
    token: Revision  # It is the grant's token. 0 withdraws a waiting request.


class PoolQueueCommand(NamedTuple):
    """POOL_QUEUE, and POOL_QUEUE_HEAD, which has the last field."""

    op: int
    flags: int  # SERIALIZABLE
    pool: str  # "" means all pools.
    waiting_max: int | None = None


class ListAnswer(NamedTuple):
    """For the reads that list pools, their requests, users, roles or permissions.

    POOLS has a PoolRow for each pool. POOL_QUEUE and POOL_QUEUE_HEAD have a RequestRow for each request: the granted
    ones first, then in the order of the queue. USER_GET has the user's roles.
    """

    status: int
    revision: Revision
    rows: list[Any]


class GrantAnswer(NamedTuple):
    """For a PoolRequestCommand. The answer to any other write on pools is a Header."""

    status: int
    revision: Revision
    token: Revision  # It is 0 while the request waits.
    machines: dict[str, str] | None = None  # The machine by pool. It is sent only for a grant in a pool with machines.


class WhyAnswer(NamedTuple):
    """For POOL_WHY."""

    status: int
    revision: Revision
    row: RequestRow
