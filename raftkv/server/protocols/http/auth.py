"""Authorization of plain HTTP requests, by `Authorization: Basic ...` or a token of etcd's JSON gateway.

A page needs the same permission as the equivalent request of the native protocol (AUTHORIZED_AS in server.py).
"""

from base64 import b64decode
from functools import partial
from typing import Awaitable, Callable, Final, TypeAlias

from raftkv.errors import AuthNotEnabled, InvalidAuthToken, RaftKVError
from raftkv.server.api import audit
from raftkv.server.member.auth.authenticator import Authenticator, caller_from
from raftkv.server.replica.service import Service
from raftkv.wire.commands import Command
from raftkv.wire.identity import ANONYMOUS, Caller, at_address

BASIC_CHALLENGE: Final = 'Basic realm="raftkv", charset="UTF-8"'  # The header WWW-Authenticate of a 401.

# The arguments are the command, the Authorization header, the name in the client certificate (or ""), and the client's
# address. The result is the caller if the request is allowed, and otherwise the error.
Authorizer: TypeAlias = Callable[[Command, str | None, str, str], Awaitable[Caller | RaftKVError]]


def make_authorizer(authenticator: Authenticator, service: Service) -> Authorizer:
    """Return the function that checks whether the sender of an HTTP request has the required permission."""

    async def authorize(
        command: Command, authorization: str | None, certificate_name: str, address: str = ""
    ) -> Caller | RaftKVError:
        caller = at_address(ANONYMOUS, address)
        if not service.access.is_on:
            return caller
        try:
            caller = at_address(await caller_of(authenticator, authorization, certificate_name, address), address)
            service.access.check(command, *caller)
        except RaftKVError as error:
            audit.refused(command, caller, error)
            return error
        return caller

    return authorize


async def caller_of(
    authenticator: Authenticator, authorization: str | None, certificate_name: str = "", address: str = ""
) -> Caller:
    """The user identified by the Authorization header or, if there is no header, by the TLS client certificate.

    Raises RaftKVError if password or token is refused.
    """
    if authorization is None:
        return authenticator.caller_of_certificate(certificate_name)
    scheme, _, rest = authorization.strip().partition(" ")
    if scheme.lower() == "basic":
        try:
            name, _, password = b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError:
            raise InvalidAuthToken("the Authorization header is not Basic with a name and a password") from None
        try:
            return await authenticator.log_in(name, password, address)
        except AuthNotEnabled:
            return ANONYMOUS
    token = rest.strip() if scheme.lower() == "bearer" else authorization
    return await caller_from(partial(authenticator.look_up, token))
