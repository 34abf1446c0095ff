"""The user of a request, as it is forwarded between members and stored in the log."""

from typing import Final, NamedTuple


class Caller(NamedTuple):
    """A user and the auth revision at which it was authenticated. `user` is None for an anonymous caller."""

    user: str | None
    auth_revision: int


class _RemoteCaller(Caller):
    """A caller with its client's address. Only the tuple's items are serialized, so other members get no address."""

    address: str


def at_address(caller: Caller, address: str) -> Caller:
    """A copy of `caller` that also has the client's HOST:PORT, for the audit trail. It compares equal to `caller`."""
    remote = _RemoteCaller(*caller)
    remote.address = address
    return remote


def address_of(caller: Caller) -> str:
    """The client's HOST:PORT if `at_address` has attached it to `caller`; otherwise ""."""
    return caller.address if isinstance(caller, _RemoteCaller) else ""


ANONYMOUS: Final = Caller(None, 0)

# A login is outdated if its user was changed after the login's auth revision. A caller with a TLS certificate gets this
# revision, which exceeds all real ones, so a password change does not affect that caller.
NEVER_OUTDATED: Final = 1 << 62

# The user name for client commands that a member itself proposes, such as COMPACT. No client can have it, because user
# names are never empty.
MEMBER_USER: Final = ""

MEMBER: Final = Caller(MEMBER_USER, 0)
