"""etcd's Auth service: the four calls that are more than a single command.

The others are in raftkv/server/protocols/etcd/translate/auth.py.

Permission is checked before a password is hashed, because hashing is expensive on purpose.
"""

from raftkv.errors import AuthOldRevision, InsecurePeers
from raftkv.server.api import audit
from raftkv.server.protocols.etcd.admin_requests import authorize_audited
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.auth import (
    change_password_command,
    check_no_hash,
    has_password,
    user_add_command,
)
from raftkv.wire import builders
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import CHANGED_DURING_LOGIN
from raftkv.wire.identity import address_of
from raftkv.wire.layouts import Header, view
from raftkv.wire.users import USER_ADD, USER_CHANGE_PASSWORD


async def enable(server: EtcdServer, call: RpcCall, request: rpc.AuthEnableRequest) -> rpc.AuthEnableResponse:
    """Enable authentication. This is refused unless members authenticate each other (docs/auth.md)."""
    try:
        server.api.authenticator.check_peers()
    except InsecurePeers as error:
        audit.refused(builders.auth_enable(), call.caller, error)
        raise
    answer = await server.api.execute(builders.auth_enable(), call.caller, call.timeout_ms)
    return rpc.AuthEnableResponse(header=server.header(view(Header, answer).revision))


async def authenticate(server: EtcdServer, call: RpcCall, request: rpc.AuthenticateRequest) -> rpc.AuthenticateResponse:
    """Returns a token that every member accepts."""
    try:
        token = await server.api.authenticator.authenticate(request.name, request.password, address_of(call.caller))
    except AuthOldRevision as error:
        raise RpcError(*CHANGED_DURING_LOGIN) from error
    return rpc.AuthenticateResponse(header=server.header(), token=token)


async def user_add(server: EtcdServer, call: RpcCall, request: rpc.AuthUserAddRequest) -> rpc.AuthUserAddResponse:
    authorize_audited(server, [USER_ADD, 0, request.name], call.caller)
    check_no_hash(request)
    password_hash = ""
    if has_password(request):
        password_hash = await server.api.authenticator.hash_password(request.password)
    answer = await server.api.execute(user_add_command(request, password_hash), call.caller, call.timeout_ms)
    return rpc.AuthUserAddResponse(header=server.header(view(Header, answer).revision))


async def change_password(
    server: EtcdServer, call: RpcCall, request: rpc.AuthUserChangePasswordRequest
) -> rpc.AuthUserChangePasswordResponse:
    """Change a user's password. This also invalidates the user's logins and tokens."""
    authorize_audited(server, [USER_CHANGE_PASSWORD, 0, request.name], call.caller)
    check_no_hash(request)
    password_hash = await server.api.authenticator.hash_password(request.password)
    answer = await server.api.execute(change_password_command(request, password_hash), call.caller, call.timeout_ms)
    return rpc.AuthUserChangePasswordResponse(header=server.header(view(Header, answer).revision))
