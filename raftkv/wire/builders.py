"""Makes commands from named arguments, for clients and members alike. layouts.py has the views for reading them.

Nothing is converted or checked here: client/sansio/ converts a caller's arguments, and validate.py refuses an invalid
command. Writes are built with the session sequence number 0, which means no session. A command without arguments, such
as [STATUS], needs no builder. A member's hot path builds its command lists directly.
"""

from typing import Any, Iterable, Mapping, Sequence

from raftkv.common.units import Milliseconds, NodeId, Revision, Term
from raftkv.wire.commands import (
    ALARM,
    APPEND,
    CHECKPOINT_LEASES,
    COMPACT,
    COMPARE_CREATE,
    CREATE_CLUSTER,
    DELETE_RANGE,
    DOWNGRADE,
    EQUAL,
    EXPIRE_LEASES,
    EXPIRE_SESSIONS,
    FORGET_MEMBER,
    GET,
    GUARDED,
    INCREMENT,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TTL,
    LEASED_TXN,
    PUBLISH_MEMBER,
    PUT,
    RANGE,
    RECORD_MEMBER,
    SERIALIZABLE,
    SET_ALARM,
    SORT_KEY,
    SORT_NONE,
    TAKE,
    TXN,
    UNCOUNTED,
    WITH_KEYS,
    Command,
)
from raftkv.wire.pools import POOL_TICK
from raftkv.wire.protocol import (
    AUTHENTICATE,
    BACKUP_READ,
    CHANGE_MEMBERS,
    HELLO,
    KEEP_ALIVE,
    MOVE_LEADER,
    REPORT,
    WAIT,
    WATCH_CREATE,
)
from raftkv.wire.users import (
    AUTH_DISABLE,
    AUTH_ENABLE,
    AUTH_LIST,
    AUTH_STATUS,
    ISSUE_TOKEN,
    LIST_ROLES,
    LIST_USERS,
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GET,
    ROLE_GRANT_PERMISSION,
    ROLE_REVOKE_PERMISSION,
    ROLE_SET_QUOTA,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GET,
    USER_GRANT_ROLE,
    USER_REVOKE_ROLE,
)
from raftkv.wire.watching import UNTIL_EXISTS

# Keys and leases.


def get(key: bytes, *, serializable: bool = False) -> Command:
    return [GET, SERIALIZABLE if serializable else 0, key]


def range_(
    key: bytes,
    range_end: bytes = b"",
    *,
    limit: int = 0,
    revision: Revision = 0,
    sort_order: int = SORT_NONE,
    sort_target: int = SORT_KEY,
    min_mod: Revision = 0,
    min_create: Revision = 0,
    max_create: Revision = 0,
    flags: int = 0,
    counted: bool = True,
) -> Command:
    """Read one key, or [key, range_end). With `counted=False`, keys past `limit` are not counted, which is faster."""
    flags |= 0 if counted else UNCOUNTED
    return [RANGE, flags, key, range_end, limit, revision, sort_order, sort_target, min_mod, 0, min_create, max_create]


def put(key: bytes, value: bytes, *, lease: int = 0, flags: int = 0) -> Command:
    return [PUT, 0, key, value, lease, flags]


def delete(key: bytes, range_end: bytes = b"", *, flags: int = 0) -> Command:
    return [DELETE_RANGE, 0, key, range_end, flags]


def increment(key: bytes, delta: int, *, lease: int | None = None) -> Command:
    return [INCREMENT, 0, key, delta, *([] if lease is None else [lease])]


def append(key: bytes, value: bytes, *, lease: int | None = None) -> Command:
    return [APPEND, 0, key, value, *([] if lease is None else [lease])]


def guarded(guards: Iterable[tuple[bytes, Revision]], inner: Command) -> Command:
    return [GUARDED, 0, [list(guard) for guard in guards], inner]


def take(guards: Iterable[tuple[bytes, Revision]], prefix: bytes, limit: int, new_prefix: bytes) -> Command:
    return [TAKE, 0, [list(guard) for guard in guards], prefix, limit, new_prefix]


def txn(compares: Sequence[list[Any]], success: Sequence[Command], failure: Sequence[Command] = ()) -> Command:
    return [TXN, 0, list(compares), list(success), list(failure)]


def compare(result: int, target: int, key: bytes, operand: int | bytes | None, range_end: bytes = b"") -> list[Any]:
    """A compare for `txn`."""
    return [result, target, key, operand, range_end]


def created_at(key: bytes, revision: Revision) -> list[Any]:
    """A compare for `txn`: the key was created at this revision. With 0, the key does not exist."""
    return compare(EQUAL, COMPARE_CREATE, key, revision)


def compact(revision: Revision) -> Command:
    return [COMPACT, 0, revision]


def lease_grant(ttl_ms: Milliseconds, *, lease: int = 0) -> Command:
    """Grant a lease. If `lease` is 0, the cluster chooses a random id."""
    return [LEASE_GRANT, 0, lease, ttl_ms]


def leased_txn(ttl_ms: Milliseconds, inner: Command) -> Command:
    return [LEASED_TXN, 0, ttl_ms, inner]


def lease_revoke(lease: int) -> Command:
    return [LEASE_REVOKE, 0, lease]


def lease_ttl(lease: int, *, with_keys: bool) -> Command:
    return [LEASE_TTL, WITH_KEYS if with_keys else 0, lease]


def keep_alive(lease_ids: list[int]) -> Command:
    return [KEEP_ALIVE, lease_ids]


def watch(key: bytes, range_end: bytes, *, start_revision: Revision = 0, flags: int = 0) -> Command:
    """Create a watch. A `start_revision` of 0 means from now on. The `flags` are in watching.py."""
    return [WATCH_CREATE, key, range_end, start_revision, flags]


def wait(condition: int, keys: list[bytes], *, needs_all: bool = True, after: Revision = 0) -> Command:
    return [WAIT, condition, needs_all, keys, after]


def wait_until_all_exist(keys: list[bytes]) -> Command:
    return wait(UNTIL_EXISTS, keys)


# Connections and administration.


def hello(options: Mapping[str, Any]) -> Command:
    """The first command of a connection. `options` come from `hello_options` (protocol.py)."""
    return [HELLO, options]


def authenticate(user: str, password: str) -> Command:
    return [AUTHENTICATE, user, password]


def change_members(change: Mapping[str, Any]) -> Command:
    """Change the cluster's membership. Only the leader does it.

    `change` has any of: `add` (a list of `new_member`), `promote`, `demote` and `remove` (lists of names), `move`
    (a list of [name, peer address]), and `force`.
    """
    return [CHANGE_MEMBERS, change]


def new_member(
    name: str, peer_address: str, *, learner: bool | None = None, incarnation: int | None = None
) -> list[Any]:
    """Describe a new member, for the list `change["add"]` that is passed to `change_members`."""
    return [name, peer_address, learner, incarnation]


def move_leader(target: str) -> Command:
    """Transfer leadership to `target`, the name or the id of a member. With "", the leader chooses the best."""
    return [MOVE_LEADER, target]


def backup_read(backup_id: int, offset: int, size_bytes: int) -> Command:
    return [BACKUP_READ, backup_id, offset, size_bytes]


def alarm(member_id: int, kind: int, *, is_on: bool) -> Command:
    """Raise or clear an operator's alarm. The kinds are in alarms.py."""
    return [ALARM, 0, member_id, kind, is_on]


def downgrade(version: str) -> Command:
    """Announce a downgrade. An empty `version` cancels the announcement."""
    return [DOWNGRADE, 0, version]


# Users and roles. In a read, the 0 stands for its flags, which may have SERIALIZABLE.


def auth_enable() -> Command:
    return [AUTH_ENABLE, 0]


def auth_disable() -> Command:
    return [AUTH_DISABLE, 0]


def auth_status() -> Command:
    return [AUTH_STATUS, 0]


def user_add(user: str, password_hash: str, *, no_password: bool) -> Command:
    """`password_hash` comes from passwords.py, or is "" for none. With `no_password`, the user can never have one."""
    return [USER_ADD, 0, user, password_hash, no_password]


def user_get(user: str) -> Command:
    return [USER_GET, 0, user]


def user_list() -> Command:
    return [AUTH_LIST, 0, LIST_USERS]


def user_delete(user: str) -> Command:
    return [USER_DELETE, 0, user]


def user_change_password(user: str, password_hash: str) -> Command:
    return [USER_CHANGE_PASSWORD, 0, user, password_hash]


def user_grant_role(user: str, role: str) -> Command:
    return [USER_GRANT_ROLE, 0, user, role]


def user_revoke_role(user: str, role: str) -> Command:
    return [USER_REVOKE_ROLE, 0, user, role]


def role_add(role: str) -> Command:
    return [ROLE_ADD, 0, role]


def role_get(role: str) -> Command:
    return [ROLE_GET, 0, role]


def role_list() -> Command:
    return [AUTH_LIST, 0, LIST_ROLES]


def role_delete(role: str) -> Command:
    return [ROLE_DELETE, 0, role]


def role_grant_permission(role: str, kind: int | None, key: bytes, range_end: bytes) -> Command:
    """`kind` is READ, WRITE or READWRITE, or None if it was not given."""
    return [ROLE_GRANT_PERMISSION, 0, role, kind, key, range_end]


def role_revoke_permission(role: str, key: bytes, range_end: bytes) -> Command:
    return [ROLE_REVOKE_PERMISSION, 0, role, key, range_end]


def role_set_quota(role: str, limits: Mapping[str, int | None]) -> Command:
    """`limits` maps some of QUOTAS to a limit, or to None to remove it. Other quotas are unchanged."""
    return [ROLE_SET_QUOTA, 0, role, limits]


# Commands that only members send.


def create_cluster(
    cluster_id: int, cluster_name: str, members: list[list[Any]], settings: Mapping[str, int]
) -> Command:
    """The cluster's first command.

    `members` has the node id, name and peer address of each member. `settings` come from `Settings.to_items`.
    """
    return [CREATE_CLUSTER, 0, cluster_id, cluster_name, members, settings]


def publish_member(
    node_id: NodeId, name: str, incarnation: int, client_address: str, peer_address: str, version: str, priority: int
) -> Command:
    return [PUBLISH_MEMBER, 0, node_id, name, incarnation, client_address, peer_address, version, priority]


def record_member(node_id: NodeId, name: str, peer_address: str, wants_vote: bool) -> Command:
    return [RECORD_MEMBER, 0, node_id, name, peer_address, wants_vote]


def forget_member(node_id: NodeId) -> Command:
    return [FORGET_MEMBER, 0, node_id]


def set_alarm(node_id: NodeId, *, is_on: bool) -> Command:
    """Raise or clear the alarm that says that the store of member `node_id` is over its quota."""
    return [SET_ALARM, 0, node_id, is_on]


def expire_sessions() -> Command:
    return [EXPIRE_SESSIONS, 0]


def expire_leases(term: Term, lease_ids: list[int]) -> Command:
    return [EXPIRE_LEASES, 0, term, lease_ids]


def checkpoint_leases(term: Term, rows: list[list[int]]) -> Command:
    """Record the remaining time of leases for the next leader. Each row is [lease id, remaining milliseconds]."""
    return [CHECKPOINT_LEASES, 0, term, rows]


def pool_tick() -> Command:
    """The leader proposes this when a pool's deadline has passed in replicated time."""
    return [POOL_TICK, 0]


def issue_token(user: str | None, auth_revision: int, token_digest: bytes) -> Command:
    """Make the token with this BLAKE2b digest valid on every member. `auth_revision` is that of the login.

    A logout issues the inverted digest (server/member/auth/tokens.py).
    """
    return [ISSUE_TOKEN, 0, user, auth_revision, token_digest]


def report(*question: Any) -> Command:
    """Ask another member about its own state. The possible questions are in server/api/reports.py."""
    return [REPORT, *question]
