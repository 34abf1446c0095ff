"""The replicated state of authentication: users, roles, and whether authentication is on. Stored as records in META.

    auth                 -> [format, enabled, revision, since]
    auth/user/<name>     -> [password hash, no_password, [role, ...], since]
    auth/role/<name>     -> [[kind, key, range_end], ...]
    auth/quota/<role>    -> {kind: limit}, since TEAMS_FORMAT

`revision` increases with every change, as in etcd. Logins older than the revision `since` are invalid. A user's `since`
is its last password change. The `since` in `auth` is the last time authentication was disabled. Changing a role
invalidates no login, because permissions are looked up when a command is applied. access.py has the rules for each
command.
"""

from collections import deque
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple, Sequence

import msgpack

from raftkv.errors import AuthOldRevision, Corruption, PermissionDenied, Unsupported, UserEmpty
from raftkv.server.store.auth.permissions import Grants, Permission
from raftkv.server.store.keyspace.keyspace import META, Item, Keyspace, TableChange
from raftkv.wire.identity import MEMBER_USER
from raftkv.wire.users import ROOT

FORMAT_VERSION: Final = 1
AUTH_KEY: Final = b"auth"
USER_PREFIX: Final = b"auth/user/"
ROLE_PREFIX: Final = b"auth/role/"
QUOTA_PREFIX: Final = b"auth/quota/"
_END: Final = b"auth0"  # This key sorts after all auth keys.
_SCAN_ITEMS: Final = 1024
_SCAN_BYTES: Final = 16 * 1024 * 1024
ISSUED_MAX: Final = 100_000

# The counter from which `Auth.generation` takes its values. All stores in a process share it, so that no two stores get
# the same value.
_generations = count(1)


@dataclass(slots=True, repr=False)
class User:
    """One user. `password` is a hash, or "" if there is none. From BCRYPT_FORMAT on, the hash may come from etcd."""

    password: str
    no_password: bool
    roles: list[str]  # The names of the user's roles, sorted.
    since: int


class IssuedToken(NamedTuple):
    """A login token. Members accept it until it has been unused for too long."""

    digest: bytes
    user: str
    auth_revision: int


class Auth:
    """Users and roles. Code that changes them must call `record_change` with the keys of the changed records."""

    __slots__ = (
        "_changed",
        "_grants",
        "enabled",
        "generation",
        "issued",
        "quotas",
        "revision",
        "roles",
        "since",
        "users",
    )

    def __init__(self) -> None:
        self.enabled = False
        self.revision = 1
        self.since = 0
        self.users: dict[str, User] = {}
        self.roles: dict[str, list[Permission]] = {}  # The permissions of each role, sorted by start key.
        self.quotas: dict[str, dict[str, int]] = {}  # The quotas by role. A role without quotas has no entry.
        # This number changes with every change of users and roles, which invalidates the results of earlier checks.
        self.generation = next(_generations)
        # Tokens of applied logins wait here until member/auth/tokens.py takes them. They are not replicated state.
        self.issued: deque[IssuedToken] = deque(maxlen=ISSUED_MAX)
        self._changed: set[bytes] = set()
        self._grants: dict[str, Grants] = {}

    # Looking up the permissions of users.

    def grants_of(self, user: str | None, auth_revision: int) -> Grants:
        """The permissions of a caller.

        Raises UserEmpty, AuthOldRevision, or PermissionDenied if the user does not exist any more.
        """
        if user is None:
            raise UserEmpty()
        if user == MEMBER_USER:
            return _MEMBER
        known = self.users.get(user)
        if known is None:
            raise PermissionDenied(f"there is no user {user!r}")
        if auth_revision < known.since or auth_revision < self.since:
            raise AuthOldRevision()
        grants = self._grants.get(user)
        if grants is None:
            permissions = [permission for role in known.roles for permission in self.roles.get(role, ())]
            grants = self._grants[user] = Grants(user, known.roles, permissions, is_root=ROOT in known.roles)
        return grants

    def has_root_role(self, user: str | None) -> bool:
        """Whether the user exists and has the role root."""
        known = self.users.get(user or "")
        return known is not None and ROOT in known.roles

    def is_current(self, user: str, auth_revision: int) -> bool:
        """Whether a login of this user at that auth revision is still valid."""
        known = self.users.get(user)
        return known is not None and auth_revision >= max(known.since, self.since)

    # Tracking changed records for the next commit.

    def record_change(self, *keys: bytes, raises_revision: bool = True) -> bytes:
        """Mark the records with these keys as changed, so that the next commit writes them.

        Returns the serialized records, for the checksum that members compare (the store's digest). With
        `raises_revision`, the auth revision is increased.
        """
        if raises_revision:
            self.revision += 1
        self.generation = next(_generations)
        self._grants.clear()
        self._changed.add(AUTH_KEY)
        self._changed.update(keys)
        return _pack([[key, self._record(key)] for key in (AUTH_KEY, *keys)])

    def take_changes(self) -> TableChange:
        """The records that have changed since the last call, in order of their keys."""
        puts: list[Item] = []
        deletes: list[bytes] = []
        for key in sorted(self._changed):
            record = self._record(key)
            if record is None:
                deletes.append(key)
            else:
                puts.append((key, _pack(record)))
        self._changed.clear()
        return TableChange(META, puts, deletes)

    def take_issued(self) -> list[IssuedToken]:
        """The tokens issued since the last call."""
        issued = list(self.issued)
        self.issued.clear()
        return issued

    def take_over(self, other: "Auth") -> None:
        """Copy the unreplicated fields from `other`, whose store is being replaced by this one with equal content."""
        self.issued = other.issued
        self.generation = other.generation

    def _record(self, key: bytes) -> Sequence[Any] | dict[str, int] | None:
        if key == AUTH_KEY:
            return [FORMAT_VERSION, self.enabled, self.revision, self.since]
        if key.startswith(USER_PREFIX):
            user = self.users.get(key[len(USER_PREFIX) :].decode())
            return None if user is None else [user.password, user.no_password, user.roles, user.since]
        if key.startswith(QUOTA_PREFIX):
            return self.quotas.get(key[len(QUOTA_PREFIX) :].decode())
        return self.roles.get(key[len(ROLE_PREFIX) :].decode())


def user_key(name: str) -> bytes:
    """The key of a user's record in META."""
    return USER_PREFIX + name.encode()


def role_key(name: str) -> bytes:
    """The key of a role's record in META."""
    return ROLE_PREFIX + name.encode()


def quota_key(role: str) -> bytes:
    """The key of the record of a role's quotas in META."""
    return QUOTA_PREFIX + role.encode()


def auth_keys(keyspace: Keyspace) -> list[bytes]:
    """The keys of all records in META about users and roles."""
    found: list[bytes] = []
    start: bytes | None = AUTH_KEY
    while start is not None:
        keys, start = keyspace.keys(META, start, _END, _SCAN_ITEMS)
        found += keys
    return found


def load_auth(keyspace: Keyspace) -> Auth:
    """Load the committed users and roles. Without any records, authentication is off.

    Raises Unsupported for a newer format, or Corruption.
    """
    auth = Auth()
    start: bytes | None = AUTH_KEY
    while start is not None:
        window = keyspace.window(META, start, _END, _SCAN_ITEMS, _SCAN_BYTES)
        for key, data in window.items:
            try:
                _load_record(auth, key, msgpack.unpackb(data))
            except (ValueError, TypeError) as error:
                raise Corruption(f"the record {key!r} of the store is damaged: {error}") from error
        start = window.resume
    return auth


def _load_record(auth: Auth, key: bytes, record: Any) -> None:
    if key == AUTH_KEY:
        version, *state = record
        if version != FORMAT_VERSION:
            raise Unsupported(
                f"users and roles have format {version}, but this version supports only {FORMAT_VERSION}: "
                "upgrade this member"
            )
        auth.enabled, auth.revision, auth.since = state
    elif key.startswith(USER_PREFIX):
        auth.users[key[len(USER_PREFIX) :].decode()] = User(*record)
    elif key.startswith(QUOTA_PREFIX):
        auth.quotas[key[len(QUOTA_PREFIX) :].decode()] = dict(record)
    elif key.startswith(ROLE_PREFIX):
        auth.roles[key[len(ROLE_PREFIX) :].decode()] = [(kind, start, end) for kind, start, end in record]


def _pack(items: Any) -> bytes:
    packed: bytes = msgpack.packb(items, use_bin_type=True)
    return packed


_MEMBER: Final = Grants(MEMBER_USER, (), (), is_root=True)
