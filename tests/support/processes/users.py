"""A cluster with authentication, its users, and the permission that each request needs."""

from typing import Any, NamedTuple

import pytest

from raftkv.errors import RaftKVError
from raftkv.wire import commands, pools, protocol, users
from raftkv.wire.passwords import hash_password
from raftkv.wire.watching import UNTIL_EXISTS
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.node import Node
from tests.support.real_cluster import clusters_key
from tests.support.waiting import wait_until

ROOT, ANN = ("root", "root's secret"), ("ann", "ann's secret")
EVE = ("eve", "eve's secret")  # a user without roles
ENVIRONMENT = {"RAFTKV_ALLOW_INSECURE_PEERS": "true", "RAFTKV_LIMITS_LOGIN_REFUSAL_MS": "1"}


class Needs(NamedTuple):
    """Who may, and who may not although logged in (None: every user may). `login` False: anybody may."""

    may: tuple[str, str] | None
    may_not: tuple[str, str] | None = None
    login: bool = True


KEYS = Needs(ANN, EVE)  # permissions on keys that start with a/
USER = Needs(EVE)  # a login
THE_ROLE_ROOT = Needs(ROOT, ANN)
NOTHING = Needs(None, login=False)

# What each kind of request asks for, so that a list of all of them can be asked without a login.
REQUESTS: dict[int, list[Any]] = {
    commands.PUT: [commands.PUT, 0, b"a/1", b"", 0, 0],
    commands.DELETE_RANGE: [commands.DELETE_RANGE, 0, b"a/1", b"", 0],
    commands.TXN: [commands.TXN, 0, [], [[commands.PUT, 0, b"a/1", b"", 0, 0]], []],
    commands.INCREMENT: [commands.INCREMENT, 0, b"n", 1],
    commands.APPEND: [commands.APPEND, 0, b"a/1", b"x"],
    commands.LEASE_GRANT: [commands.LEASE_GRANT, 0, 0, 60_000],
    commands.LEASE_REVOKE: [commands.LEASE_REVOKE, 0, 7],
    commands.GUARDED: [commands.GUARDED, 0, [[b"a/1", 2]], [commands.PUT, 0, b"a/1", b"", 0, 0]],
    commands.TAKE: [commands.TAKE, 0, [], b"a/", 1, b""],
    commands.LEASED_TXN: [
        commands.LEASED_TXN,
        0,
        60_000,
        [commands.TXN, 0, [], [[commands.PUT, 0, b"a/1", b"", 42, 0]], []],
    ],
    commands.RESERVED: [commands.RESERVED, 0, [commands.TXN, 0, [], [[commands.PUT, 0, b"a/1", b"", 0, 0]], []]],
    commands.COMPACT: [commands.COMPACT, 0, 2],
    commands.GET: [commands.GET, 0, b"a/1"],
    commands.RANGE: [commands.RANGE, 0, b"\0", b"\0", *[0] * 8],
    commands.LEASES: [commands.LEASES, 0],
    commands.READ_TXN: [commands.READ_TXN, 0, [], [[commands.RANGE, 0, b"\0", b"\0", *[0] * 8]], []],
    commands.LEASE_TTL: [commands.LEASE_TTL, 0, 7],
    protocol.KEEP_ALIVE: [protocol.KEEP_ALIVE, [7]],
    commands.LIMITS: [commands.LIMITS, 0],
    commands.LIMITS_SET: [commands.LIMITS_SET, 0, {"leases_max": 5}],
    protocol.STATUS: [protocol.STATUS],
    protocol.MEMBERS: [protocol.MEMBERS],
    protocol.MOVE_LEADER: [protocol.MOVE_LEADER, ""],
    protocol.CHANGE_MEMBERS: [protocol.CHANGE_MEMBERS, {"remove": ["n3"]}],
    protocol.WATCH_CREATE: [protocol.WATCH_CREATE, b"\0", b"\0", 0, 0],
    protocol.WAIT: [protocol.WAIT, UNTIL_EXISTS, True, [b"a/1"], 0],
    protocol.WAIT_VALUES: [protocol.WAIT_VALUES, b"a/", b"1"],
    protocol.BACKUP_OPEN: [protocol.BACKUP_OPEN, {}],
    protocol.BACKUP_WAIT: [protocol.BACKUP_WAIT, 1],
    protocol.BACKUP_READ: [protocol.BACKUP_READ, 1, 0, 10],
    protocol.BACKUP_CLOSE: [protocol.BACKUP_CLOSE, 1],
    protocol.DEFRAGMENT: [protocol.DEFRAGMENT],
    pools.POOL_SET: [pools.POOL_SET, 0, "mine", 1, {"capacity": {"gpu": 1}}],
    pools.POOL_DELETE: [pools.POOL_DELETE, 0, "mine"],
    pools.POOL_REQUEST: [pools.POOL_REQUEST, 0, "mine/1", 7, {"mine": {"gpu": 1}}, {}],
    pools.POOL_SET_MACHINES: [pools.POOL_SET_MACHINES, 0, "mine", 1, {}, {"m1": {"gpu": 1}}],
    pools.POOL_ASK: [pools.POOL_ASK, 0, "mine/1", 7, {"mine": {"gpu": 1}}, {"avoid": ["m1"]}],
    pools.POOL_RELEASE: [pools.POOL_RELEASE, 0, "mine/1", 0],
    pools.POOL_CONFIGURE: [pools.POOL_CONFIGURE, 0, "mine", 1, {"capacity": {"gpu": 1}}],
    pools.POOL_ASK_EXTENDED: [pools.POOL_ASK_EXTENDED, 0, "mine/1", 7, {"mine": {"gpu": 1}}, {}],
    pools.POOL_QUEUE_HEAD: [pools.POOL_QUEUE_HEAD, 0, "mine", 1],
    pools.POOLS: [pools.POOLS, 0],
    pools.POOL_QUEUE: [pools.POOL_QUEUE, 0, ""],
    pools.POOL_WHY: [pools.POOL_WHY, 0, "mine/1"],
    users.AUTH_ENABLE: [users.AUTH_ENABLE, 0],
    users.AUTH_DISABLE: [users.AUTH_DISABLE, 0],
    users.USER_ADD: [users.USER_ADD, 0, "eve", "", True],
    users.USER_DELETE: [users.USER_DELETE, 0, "ann"],
    users.USER_CHANGE_PASSWORD: [users.USER_CHANGE_PASSWORD, 0, "root", hash_password("mine", b"salt-of-16-bytes")],
    users.USER_GRANT_ROLE: [users.USER_GRANT_ROLE, 0, "ann", "root"],
    users.USER_REVOKE_ROLE: [users.USER_REVOKE_ROLE, 0, "ann", "a"],
    users.ROLE_ADD: [users.ROLE_ADD, 0, "r"],
    users.ROLE_DELETE: [users.ROLE_DELETE, 0, "a"],
    users.ROLE_GRANT_PERMISSION: [users.ROLE_GRANT_PERMISSION, 0, "a", users.READ, b"\0", b"\0"],
    users.ROLE_REVOKE_PERMISSION: [users.ROLE_REVOKE_PERMISSION, 0, "a", b"a/", b"a0"],
    users.ROLE_SET_QUOTA: [users.ROLE_SET_QUOTA, 0, "a", {"leases": None}],
    users.AUTH_STATUS: [users.AUTH_STATUS, 0],
    users.USER_GET: [users.USER_GET, 0, "ann"],
    users.ROLE_GET: [users.ROLE_GET, 0, "a"],
    users.AUTH_LIST: [users.AUTH_LIST, 0, users.LIST_USERS],
}
# Judged within another request, only ending what the connection began itself, or open to all: a greeting and a sign of
# life.
ELSEWHERE = {"HELLO", "ACK", "PING", "FORWARD", "AUTHENTICATE", "WATCH_EVENTS", "WATCH_CANCEL", "WATCH_PROGRESS"}
OTHER_OPERATIONS = {
    number
    for name, number in vars(protocol).items()
    if name.isupper()
    and name[0] != "_"
    and type(number) is int
    and name
    not in ELSEWHERE | {"BACKLOG_ID", "SLOW_ID", "MEMBERS_ID", "PROTOCOL_VERSION", "SESSION_ID_BYTES", "REPORT"}
}


def all_operations() -> set[int]:
    return set(commands.CLIENT_WRITES | commands.READS | {commands.LEASE_TTL} | OTHER_OPERATIONS)


def found(cluster: Cluster) -> None:
    """Root, and ann who may do all under a/."""
    with cluster.leader().connect() as connection:
        connection.put(b"a/1", b"1")
        connection.put(b"b/1", b"1")
        for name, password in (ROOT, ANN):
            connection.call([users.USER_ADD, 0, name, hash_password(password), False])
        connection.call([users.USER_GRANT_ROLE, 0, "root", "root"])
        connection.call([users.ROLE_ADD, 0, "a"])
        connection.call([users.ROLE_GRANT_PERMISSION, 0, "a", users.READWRITE, b"a/", b"a0"])
        connection.call([users.USER_GRANT_ROLE, 0, "ann", "a"])
        connection.call([users.AUTH_ENABLE, 0])
    for node in cluster.nodes:
        node.login = ROOT
        wait_until(lambda node=node: knows(node), f"{node.name} to have applied it")


def knows(node: Node) -> bool:
    try:
        with node.connect() as connection:
            return bool(connection.call([users.AUTH_STATUS, commands.SERIALIZABLE])[2])
    except RaftKVError:
        return False


@pytest.fixture(scope="module")
def shared_guarded():
    with Cluster(ClusterOptions(environment=ENVIRONMENT)) as cluster:
        found(cluster.start())
        yield cluster


@pytest.fixture
def guarded(shared_guarded, request):
    """One for the file; a member that a test has ended is started again."""
    request.node.stash[clusters_key] = [shared_guarded]
    return shared_guarded.start()
