"""The user of a request, as it is forwarded between members and stored in the log."""

from typing import Final, NamedTuple


class Caller(NamedTuple):
    """A user and the auth revision at which it was authenticated. `user` is None for an anonymous caller."""

    user: str | None
    auth_revision: int


class _RemoteCaller(Caller):
    """A caller with the address of its client. The address is not an item, so it stays on the member that knows it."""

    address: str


def at_address(caller: Caller, address: str) -> Caller:
    """An equal caller that has the HOST:PORT of its client, for the audit trail."""
    remote = _RemoteCaller(*caller)
    remote.address = address
    return remote


def address_of(caller: Caller) -> str:
    """The address that `at_address` has added; "" if there is none."""
    return caller.address if isinstance(caller, _RemoteCaller) else ""


ANONYMOUS: Final = Caller(None, 0)

# The auth revision of a caller with a certificate. It is above all real ones, so a password change does not end it.
NEVER_OUTDATED: Final = 1 << 62

# The user of client commands that a member proposes, such as COMPACT. No client has it: user names are not empty.
MEMBER_USER: Final = ""

MEMBER: Final = Caller(MEMBER_USER, 0)
