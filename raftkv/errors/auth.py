"""Errors of users, roles and logins. Import them from raftkv.errors.

The codes correspond to etcd's error texts; raftkv/wire/etcd/statuses.py lists both. All of these errors mean that
nothing changed.
"""

from raftkv.errors.base import InvalidRequest, RaftKVError


class PermissionDenied(RaftKVError):
    """The user has no permission for this request."""

    code = "permission_denied"


class UserEmpty(RaftKVError):
    """Authentication is enabled and the request has no user: log in (--user)."""

    code = "user_empty"


class AuthOldRevision(RaftKVError):
    """The user or its password has changed since the login: log in again."""

    code = "auth_old_revision"


class InvalidAuthToken(RaftKVError):
    """The token is unknown or has expired: log in again."""

    code = "invalid_auth_token"


class AuthFailed(RaftKVError):
    """Unknown user or wrong password."""

    code = "auth_failed"


class NoPasswordUser(RaftKVError):
    """The user has no password: use its client certificate."""

    code = "no_password_user"


class AuthNotEnabled(RaftKVError):
    """Authentication is not enabled, so there is no login: leave out user and password."""

    code = "auth_not_enabled"


class InsecurePeers(RaftKVError):
    """Authentication needs peer connections with mutual TLS: without it the members do not authenticate each other."""

    code = "insecure_peers"


class UserExists(RaftKVError):
    """A user with this name already exists."""

    code = "user_exists"


class UserNotFound(RaftKVError):
    """There is no user with this name."""

    code = "user_not_found"


class RoleEmpty(InvalidRequest):
    """The name of the role is empty."""

    code = "role_empty"


class RoleExists(RaftKVError):
    """A role with this name already exists."""

    code = "role_exists"


class RoleNotFound(RaftKVError):
    """There is no role with this name."""

    code = "role_not_found"


class RoleNotGranted(RaftKVError):
    """The user does not have this role."""

    code = "role_not_granted"


class PermissionNotGiven(InvalidRequest):
    """The request names no permission."""

    code = "permission_not_given"


class PermissionNotGranted(RaftKVError):
    """The role has no permission for exactly this range."""

    code = "permission_not_granted"


class RootUserMissing(RaftKVError):
    """Authentication needs a user `root`: create it first."""

    code = "root_user_missing"


class RootRoleMissing(RaftKVError):
    """Authentication needs a user `root` that has the role `root`: grant the role first."""

    code = "root_role_missing"


class InvalidAuthManagement(RaftKVError):
    """The change would leave no user who can manage users, or the permission's key range is empty."""

    code = "invalid_auth_management"


class AuthFull(RaftKVError):
    """The maximum number of users, roles or permissions is reached."""

    code = "auth_full"


__all__ = [
    "AuthFailed",
    "AuthFull",
    "AuthNotEnabled",
    "AuthOldRevision",
    "InsecurePeers",
    "InvalidAuthManagement",
    "InvalidAuthToken",
    "NoPasswordUser",
    "PermissionDenied",
    "PermissionNotGiven",
    "PermissionNotGranted",
    "RoleEmpty",
    "RoleExists",
    "RoleNotFound",
    "RoleNotGranted",
    "RootRoleMissing",
    "RootUserMissing",
    "UserEmpty",
    "UserExists",
    "UserNotFound",
]
