"""What a program yields (an RPC or a pause), and the paths of etcd's procedures.

A program is a generator that executes one command on etcd. It does no I/O itself; retry.py runs it.
"""

from typing import Any, Final, Generator, NamedTuple, TypeAlias

from raftkv.wire.commands import OK, Answer


class Rpc(NamedTuple):
    """One RPC. The program's `yield` returns the response, or raises the error."""

    path: str
    request: Any
    """The request message. With `streams`, it is the list of all messages to send, and the response is a list, too."""
    safe: bool
    """Whether executing it twice is harmless. If not, it is retried only when it was certainly not executed."""
    at: str = ""
    """The only address to send it to. If this is empty, any endpoint will do."""
    leaderless: bool = False
    """Whether a member without a leader may answer it."""
    streams: bool = False


class Pause(NamedTuple):
    """A pause to back off, after the write has lost several races with other clients for the same key."""

    seconds: float


Program: TypeAlias = Generator[Rpc | Pause, Any, Answer]
"""A generator that executes one command and returns its answer."""
Steps: TypeAlias = Generator[Rpc | Pause, Any, Any]
"""A part of a program, which is called with `yield from`."""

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
"""A placeholder that sends nothing itself. It only makes a client that has credentials but no token log in."""


def log_in() -> Program:
    """A program that only logs in, before the dispatcher opens a stream.

    No ordinary RPC can trigger the login, because there is none that every user may call in every release of etcd.
    """
    yield LOG_IN
    return [OK]
