"""The commands of users, roles and logins: their operation numbers and their stateless validation.

user_layouts.py has the fields of commands. The answer to a write is a Header. Those to reads are AuthStatusAnswer and
RoleAnswer (layouts.py), and for USER_GET and AUTH_LIST a ListAnswer with names (admin_layouts.py). Ranges are as in
layouts.py. No command contains a cleartext password.
"""

from typing import Any, Callable, Final, Sequence

from raftkv.errors import InvalidRequest, KeyTooLarge
from raftkv.wire.passwords import is_password_hash

AUTH_ENABLE: Final = 16
AUTH_DISABLE: Final = 17
USER_ADD: Final = 18
USER_DELETE: Final = 19
USER_CHANGE_PASSWORD: Final = 20
USER_GRANT_ROLE: Final = 21
USER_REVOKE_ROLE: Final = 22
ROLE_ADD: Final = 23
ROLE_DELETE: Final = 24
ROLE_GRANT_PERMISSION: Final = 25
ROLE_REVOKE_PERMISSION: Final = 26
ISSUE_TOKEN: Final = 27
ROLE_SET_QUOTA: Final = 31
AUTH_STATUS: Final = 84
USER_GET: Final = 85
ROLE_GET: Final = 86
AUTH_LIST: Final = 87

AUTH_WRITES: Final = frozenset({*range(AUTH_ENABLE, ROLE_REVOKE_PERMISSION + 1), ROLE_SET_QUOTA})
AUTH_READS: Final = frozenset({AUTH_STATUS, USER_GET, ROLE_GET, AUTH_LIST})

READ, WRITE, READWRITE = 0, 1, 2  # The kinds of permission, numbered as in etcd.
LIST_USERS, LIST_ROLES = 0, 1
TOKEN_DIGEST_BYTES: Final = 32
NAME_BYTES_MAX: Final = 256
ROOT: Final = "root"
QUOTA_BYTES: Final = "bytes"
QUOTA_LEASES: Final = "leases"
QUOTA_POOL_REQUESTS: Final = "pool_requests"
QUOTAS: Final = (QUOTA_BYTES, QUOTA_LEASES, QUOTA_POOL_REQUESTS)

_SERIALIZABLE: Final = 1  # This repeats SERIALIZABLE of commands.py, to avoid a circular import.
_INT64_MAX: Final = 2**63 - 1

Bounds = Any  # The `bounds` argument is a Limits or a Settings object. Only its readable_key_bytes_max is used.


def _check_bare(command: Sequence[Any], bounds: Bounds) -> int:
    _fields(command, 2)
    return 0


def _check_name(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, name = _fields(command, 3)  # NamedCommand
    return _name_bytes(name)


def _check_user_add(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, user, password_hash, no_password = _fields(command, 5)  # UserAddCommand
    if type(no_password) is not bool or not (password_hash == "" if no_password else is_password_hash(password_hash)):
        raise InvalidRequest("a user needs the scrypt hash of a password, or the flag for no password")
    return _name_bytes(user)


def _check_change_password(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, user, password_hash = _fields(command, 4)  # PasswordCommand
    if not is_password_hash(password_hash):
        raise InvalidRequest("a password must be given as its scrypt hash")
    return _name_bytes(user)


def _check_user_and_role(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, user, role = _fields(command, 4)  # UserRoleCommand
    return _name_bytes(user) + _name_bytes(role)


def _check_grant_permission(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, role, kind, key, range_end = _fields(command, 6)  # GrantPermissionCommand
    if kind is not None and (type(kind) is not int or not READ <= kind <= READWRITE):
        raise InvalidRequest("the kind of a permission must be READ, WRITE or READWRITE")
    return _name_bytes(role) + _range_bytes(key, range_end, bounds)


def _check_revoke_permission(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, role, key, range_end = _fields(command, 5)  # RevokePermissionCommand
    return _name_bytes(role) + _range_bytes(key, range_end, bounds)


def _check_set_quota(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, role, limits = _fields(command, 4)  # QuotaCommand
    if type(limits) is not dict or not limits or any(kind not in QUOTAS for kind in limits):
        raise InvalidRequest(f"name at least one quota, and only these: {', '.join(QUOTAS)}")
    for kind, limit in limits.items():
        if limit is not None and (type(limit) is not int or not 0 <= limit <= _INT64_MAX):
            raise InvalidRequest(f"the quota of {kind} must be a whole number of 0 or more, or None to remove it")
    return _name_bytes(role)


def check_issue_token(command: Sequence[Any]) -> None:
    """Check an ISSUE_TOKEN. It is not in AUTH_CHECKS, because no client may send it. Raises InvalidRequest."""
    _, _, user, auth_revision, token_digest = _fields(command, 5)  # IssueTokenCommand
    if type(user) is not str or type(auth_revision) is not int or not 0 < auth_revision <= _INT64_MAX:
        raise InvalidRequest("ISSUE_TOKEN needs a user and the auth revision of its login")
    if type(token_digest) is not bytes or len(token_digest) != TOKEN_DIGEST_BYTES:
        raise InvalidRequest(f"ISSUE_TOKEN needs a digest of {TOKEN_DIGEST_BYTES} bytes")


def _check_status(command: Sequence[Any], bounds: Bounds) -> int:
    return _read(_fields(command, 2))


def _check_get(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, name = _fields(command, 3)  # NamedCommand
    return _read(command) + _name_bytes(name)


def _check_list(command: Sequence[Any], bounds: Bounds) -> int:
    _, _, listed = _fields(command, 3)  # AuthListCommand
    if type(listed) is not int or listed not in (LIST_USERS, LIST_ROLES):
        raise InvalidRequest("AUTH_LIST must ask for users or roles")
    return _read(command)


AUTH_CHECKS: Final[dict[int, Callable[[Sequence[Any], Bounds], int]]] = {
    AUTH_ENABLE: _check_bare,
    AUTH_DISABLE: _check_bare,
    USER_ADD: _check_user_add,
    USER_DELETE: _check_name,
    USER_CHANGE_PASSWORD: _check_change_password,
    USER_GRANT_ROLE: _check_user_and_role,
    USER_REVOKE_ROLE: _check_user_and_role,
    ROLE_ADD: _check_name,
    ROLE_DELETE: _check_name,
    ROLE_GRANT_PERMISSION: _check_grant_permission,
    ROLE_REVOKE_PERMISSION: _check_revoke_permission,
    ROLE_SET_QUOTA: _check_set_quota,
    AUTH_STATUS: _check_status,
    USER_GET: _check_get,
    ROLE_GET: _check_get,
    AUTH_LIST: _check_list,
}


def _fields(command: Sequence[Any], count: int) -> Sequence[Any]:
    if len(command) != count:
        raise InvalidRequest(f"operation {command[0]} has {count} items, not {len(command)}")
    return command


def _read(command: Sequence[Any]) -> int:
    if command[1] & ~_SERIALIZABLE:
        raise InvalidRequest("the read has unknown flags")
    return 0


def _name_bytes(name: Any) -> int:
    """Check a user or role name and return its size.

    An empty name passes. The state machine decides whether and how to refuse it, after it has checked permissions.
    """
    if type(name) is not str:
        raise InvalidRequest("the name of a user or a role must be text")
    try:
        size_bytes = len(name.encode())
    except UnicodeEncodeError:
        raise InvalidRequest("the name of a user or a role must be valid Unicode") from None
    if size_bytes > NAME_BYTES_MAX:
        raise InvalidRequest(f"the name of a user or a role can have at most {NAME_BYTES_MAX} bytes")
    return size_bytes


def _range_bytes(key: Any, range_end: Any, bounds: Bounds) -> int:
    if type(key) is not bytes or type(range_end) is not bytes:
        raise InvalidRequest("key and range_end of a permission must be bytes")
    if max(len(key), len(range_end)) > bounds.readable_key_bytes_max + 1:
        raise KeyTooLarge(f"the range of a permission has keys of more than {bounds.readable_key_bytes_max} bytes")
    return len(key) + len(range_end)
