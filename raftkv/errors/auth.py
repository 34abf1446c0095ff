"""Errors of users, roles and logins. Import them from raftkv.errors.

The codes correspond to etcd's error texts; raftkv/wire/etcd/statuses.py lists both. All of these errors mean that
nothing changed.
"""

from raftkv.errors.base import InvalidRequest, RaftKVError


class PermissionDenied(RaftKVError):
    """The user has no permission for this request.

    A user with the role `root` can grant the permission to one of this user's roles.
    """

    code = "permission_denied"
    default_message = "The user has no permission for this request."


class UserEmpty(RaftKVError):
    """Authentication is enabled and the request has no user: log in (--user).

    In Python, give the client `user` and `password`. Adding a user with an empty name raises this error, too.
    """

    code = "user_empty"
    default_message = "Authentication is enabled and the request has no user: log in (--user)."


class AuthOldRevision(RaftKVError):
    """The user or its password has changed since the login: log in again.

    A client that has `user` and `password` logs in again by itself.
    """

    code = "auth_old_revision"
    default_message = "The user or its password has changed since the login: log in again."


class InvalidAuthToken(RaftKVError):
    """The token is unknown or has expired: log in again.

    Tokens are used by clients of etcd's API and of HTTP. A new login returns a new token.
    """

    code = "invalid_auth_token"
    default_message = "The token is unknown or has expired: log in again."


class AuthFailed(RaftKVError):
    """Unknown user or wrong password.

    Check the user name and the password. The member's log says which was wrong. Refused logins are answered slowly on
    purpose.
    """

    code = "auth_failed"
    default_message = "Unknown user or wrong password."


class NoPasswordUser(RaftKVError):
    """The user has no password: use its client certificate.

    The user was created without a password, and so cannot log in with one.
    """

    code = "no_password_user"
    default_message = "The user has no password: use its client certificate."


class AuthNotEnabled(RaftKVError):
    """Authentication is not enabled, so there is no login: leave out user and password.

    The Python client ignores this refusal of its login, and continues without one.
    """

    code = "auth_not_enabled"
    default_message = "Authentication is not enabled, so there is no login: leave out user and password."


class InsecurePeers(RaftKVError):
    """Authentication needs peer connections with mutual TLS: without it the members do not authenticate each other.

    `auth_enable` raises it. Set up mutual TLS between the members first.
    """

    code = "insecure_peers"
    default_message = (
        "Authentication needs peer connections with mutual TLS: without it the members do not authenticate each other."
    )


class UserExists(RaftKVError):
    """A user with this name already exists.

    `user_add` raises it. Choose another name, or change the existing user's password.
    """

    code = "user_exists"
    default_message = "A user with this name already exists."


class UserNotFound(RaftKVError):
    """There is no user with this name.

    Check the name against `user_list`, or add the user first.
    """

    code = "user_not_found"
    default_message = "There is no user with this name."


class RoleEmpty(InvalidRequest):
    """The name of the role is empty.

    `role_add` raises it. Give the role a name.
    """

    code = "role_empty"
    default_message = "The name of the role is empty."


class RoleExists(RaftKVError):
    """A role with this name already exists.

    `role_add` raises it. Choose another name, or use the existing role.
    """

    code = "role_exists"
    default_message = "A role with this name already exists."


class RoleNotFound(RaftKVError):
    """There is no role with this name.

    Check the name against `role_list`, or add the role first.
    """

    code = "role_not_found"
    default_message = "There is no role with this name."


class RoleNotGranted(RaftKVError):
    """The user does not have this role.

    `user_revoke_role` raises it. `user_get` lists the roles that the user has.
    """

    code = "role_not_granted"
    default_message = "The user does not have this role."


class PermissionNotGiven(InvalidRequest):
    """The request names no permission.

    A request to grant a permission must include its kind and its key or range.
    """

    code = "permission_not_given"
    default_message = "The request names no permission."


class PermissionNotGranted(RaftKVError):
    """The role has no permission for exactly this range.

    A permission is revoked by the same range that it was granted for. `role_get` lists the ranges.
    """

    code = "permission_not_granted"
    default_message = "The role has no permission for exactly this range."


class RootUserMissing(RaftKVError):
    """Authentication needs a user `root`: create it first.

    `auth_enable` raises it. Add the user, grant it the role `root`, and try again.
    """

    code = "root_user_missing"
    default_message = "Authentication needs a user `root`: create it first."


class RootRoleMissing(RaftKVError):
    """Authentication needs a user `root` that has the role `root`: grant the role first.

    `auth_enable` raises it, because nobody could manage users afterwards.
    """

    code = "root_role_missing"
    default_message = "Authentication needs a user `root` that has the role `root`: grant the role first."


class InvalidAuthManagement(RaftKVError):
    """The change would leave no user who can manage users, or the permission's key range is empty.

    While authentication is enabled, the user `root` and the role `root` cannot be deleted or separated. The role
    `root` cannot have a quota either. The message says which rule applies.
    """

    code = "invalid_auth_management"
    default_message = "The change would leave no user who can manage users, or the permission's key range is empty."


class AuthFull(RaftKVError):
    """The maximum number of users, roles or permissions is reached.

    Remove some, or raise `users_max`, `roles_max` or `role_permissions_max` with `raftkv limits set`.
    """

    code = "auth_full"
    default_message = "The maximum number of users, roles or permissions is reached."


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
