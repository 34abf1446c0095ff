"""The fields of the commands on users, roles and logins (users.py). layouts.py explains these views.

A command that has only the name of a user or a role is a NamedCommand (admin_layouts.py).
"""

from typing import NamedTuple


class UserAddCommand(NamedTuple):
    """USER_ADD."""

    op: int
    sequence: int
    user: str
    password_hash: str
    no_password: bool


class PasswordCommand(NamedTuple):
    """USER_CHANGE_PASSWORD."""

    op: int
    sequence: int
    user: str
    password_hash: str


class UserRoleCommand(NamedTuple):
    """USER_GRANT_ROLE and USER_REVOKE_ROLE."""

    op: int
    sequence: int
    user: str
    role: str


class GrantPermissionCommand(NamedTuple):
    """ROLE_GRANT_PERMISSION."""

    op: int
    sequence: int
    role: str
    kind: int | None  # READ, WRITE or READWRITE, or None if it was not given.
    key: bytes
    range_end: bytes


class RevokePermissionCommand(NamedTuple):
    """ROLE_REVOKE_PERMISSION."""

    op: int
    sequence: int
    role: str
    key: bytes
    range_end: bytes


class QuotaCommand(NamedTuple):
    """ROLE_SET_QUOTA."""

    op: int
    sequence: int
    role: str
    limits: dict[str, int | None]  # These are the quotas to change. None removes one.


class IssueTokenCommand(NamedTuple):
    """ISSUE_TOKEN."""

    op: int
    sequence: int
    user: str
    auth_revision: int
    token_digest: bytes


class AuthListCommand(NamedTuple):
    """AUTH_LIST."""

    op: int
    flags: int  # SERIALIZABLE
    listed: int  # LIST_USERS or LIST_ROLES
