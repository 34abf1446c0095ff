"""The fields of the commands on the cluster, on pools and on users. layouts.py explains these views.

The answer to a command on the cluster is a Header, unless its class says what follows that.
"""

from typing import Any, NamedTuple

from raftkv.common.units import NodeId, Revision, Term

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


# Pools and users. The headers of pools.py and users.py describe all their commands.


class NamedCommand(NamedTuple):
    """The beginning of each command on one pool, pool request, user or role. Read it with `view`."""

    op: int
    sequence_or_flags: int
    name: str


class PoolRequestCommand(NamedTuple):
    """POOL_REQUEST, POOL_ASK and POOL_ASK_EXTENDED."""

    op: int
    sequence: int
    request_id: str
    lease: int
    demand: dict[str, dict[str, int]]  # The amount of each resource, by pool.
    options: dict[str, Any]


class PoolQueueCommand(NamedTuple):
    """POOL_QUEUE, and POOL_QUEUE_HEAD, which has the last field."""

    op: int
    flags: int  # SERIALIZABLE
    pool: str  # "" means all pools.
    waiting_max: int | None = None


class ListAnswer(NamedTuple):
    """For the reads that list pools, their requests, users, roles or permissions."""

    status: int
    revision: Revision
    rows: list[Any]
