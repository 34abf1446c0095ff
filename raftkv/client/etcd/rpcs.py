"""What programs yield: a call of etcd, or a pause. And the paths of etcd's procedures."""

from typing import Any, Final, Generator, NamedTuple, TypeAlias

from raftkv.wire.commands import OK, Answer


class Rpc(NamedTuple):
    """One call. The program gets its response, or an error is raised in it."""

    path: str
    request: Any
    """A message.

    For a stream (`streams`): the list of all messages to send; the response is the list of all that are received.
    """
    safe: bool
    """It may be done twice, so it is always repeated. Otherwise it is repeated only when it was certainly not done."""
    at: str = ""
    """The only address to send it to; empty: any."""
    leaderless: bool = False
    """A member without a leader may answer it."""
    streams: bool = False


class Pause(NamedTuple):
    """Wait, because other clients have changed the same key first several times."""

    seconds: float


Program: TypeAlias = Generator[Rpc | Pause, Any, Answer]
"""Executes one command and returns its answer."""
Steps: TypeAlias = Generator[Rpc | Pause, Any, Any]
"""A part of a program."""

RANGE: Final = "/etcdserverpb.KV/Range"
PUT: Final = "/etcdserverpb.KV/Put"
DELETE: Final = "/etcdserverpb.KV/DeleteRange"
TXN: Final = "/etcdserverpb.KV/Txn"
COMPACT: Final = "/etcdserverpb.KV/Compact"
LEASE_GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
LEASE_REVOKE: Final = "/etcdserverpb.Lease/LeaseRevoke"
LEASE_KEEP_ALIVE: Final = "/etcdserverpb.Lease/LeaseKeepAlive"
LEASE_TTL: Final = "/etcdserverpb.Lease/LeaseTimeToLive"
LEASES: Final = "/etcdserverpb.Lease/LeaseLeases"
WATCH: Final = "/etcdserverpb.Watch/Watch"
MEMBER_ADD: Final = "/etcdserverpb.Cluster/MemberAdd"
MEMBER_REMOVE: Final = "/etcdserverpb.Cluster/MemberRemove"
MEMBER_LIST: Final = "/etcdserverpb.Cluster/MemberList"
MEMBER_PROMOTE: Final = "/etcdserverpb.Cluster/MemberPromote"
STATUS: Final = "/etcdserverpb.Maintenance/Status"
DEFRAGMENT: Final = "/etcdserverpb.Maintenance/Defragment"
MOVE_LEADER: Final = "/etcdserverpb.Maintenance/MoveLeader"
AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"
AUTH: Final = "/etcdserverpb.Auth/"

LOG_IN: Final = Rpc(AUTHENTICATE, None, safe=True)
"""Only log in, if the client has a login and no token yet."""


def log_in() -> Program:
    """For streams, which the dispatcher opens itself.

    There is no other call that every user may make in every release of etcd.
    """
    yield LOG_IN
    return [OK]
