"""etcd's Auth service: the translations of the calls that are a single command, and helpers for the others.

UserAdd, UserChangePassword, Authenticate and AuthEnable are in server/protocols/etcd/auth.py: they hash a password,
make a token, or check how the members are connected.
"""

from typing import Final

from raftkv.errors import InvalidRequest
from raftkv.server.protocols.etcd.translate.methods import method
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, header
from raftkv.wire import builders
from raftkv.wire.admin_layouts import ListAnswer
from raftkv.wire.commands import Answer, Command
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import AuthStatusAnswer, view


def has_password(request: rpc.AuthUserAddRequest) -> bool:
    """Whether the new user gets a password, possibly an empty one.

    Raises InvalidRequest if the request has both a password and the option `no_password`.
    """
    if request.options.no_password and request.password:
        raise InvalidRequest("no_password and a password exclude each other")
    return not request.options.no_password


def check_no_hash(request: rpc.AuthUserAddRequest | rpc.AuthUserChangePasswordRequest) -> None:
    """Raises InvalidRequest for a password that comes as a hash: ignoring it would give the user an empty password."""
    if request.hashedPassword:
        raise InvalidRequest("hashedPassword is not supported: send the password itself")


def user_add_command(request: rpc.AuthUserAddRequest, password_hash: str) -> Command:
    return builders.user_add(request.name, password_hash, no_password=not has_password(request))


def change_password_command(request: rpc.AuthUserChangePasswordRequest, password_hash: str) -> Command:
    return builders.user_change_password(request.name, password_hash)


def grant_permission_command(request: rpc.AuthRoleGrantPermissionRequest) -> Command:
    kind = int(request.perm.permType) if request.HasField("perm") else None
    return builders.role_grant_permission(request.name, kind, request.perm.key, request.perm.range_end)


def status_response(request: rpc.AuthStatusRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthStatusResponse:
    status = AuthStatusAnswer(*answer)
    return rpc.AuthStatusResponse(
        header=header(ids, status.revision), enabled=status.enabled, authRevision=status.auth_revision
    )


def user_get_response(request: rpc.AuthUserGetRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthUserGetResponse:
    found = view(ListAnswer, answer)
    return rpc.AuthUserGetResponse(header=header(ids, found.revision), roles=found.rows)


def user_list_response(request: rpc.AuthUserListRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthUserListResponse:
    found = view(ListAnswer, answer)
    return rpc.AuthUserListResponse(header=header(ids, found.revision), users=found.rows)


def role_list_response(request: rpc.AuthRoleListRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthRoleListResponse:
    found = view(ListAnswer, answer)
    return rpc.AuthRoleListResponse(header=header(ids, found.revision), roles=found.rows)


def role_get_response(request: rpc.AuthRoleGetRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthRoleGetResponse:
    found = view(ListAnswer, answer)
    response = rpc.AuthRoleGetResponse(header=header(ids, found.revision))
    for kind, key, range_end in found.rows:
        response.perm.add(key=key, range_end=range_end).permType = kind
    return response


AUTH_METHODS: Final = (
    method("Auth/AuthDisable", "/auth/disable", lambda request: builders.auth_disable()),
    method("Auth/AuthStatus", "/auth/status", lambda request: builders.auth_status(), status_response),
    method("Auth/UserGet", "/auth/user/get", lambda request: builders.user_get(request.name), user_get_response),
    method("Auth/UserList", "/auth/user/list", lambda request: builders.user_list(), user_list_response),
    method("Auth/UserDelete", "/auth/user/delete", lambda request: builders.user_delete(request.name)),
    method(
        "Auth/UserGrantRole", "/auth/user/grant", lambda request: builders.user_grant_role(request.user, request.role)
    ),
    method(
        "Auth/UserRevokeRole",
        "/auth/user/revoke",
        lambda request: builders.user_revoke_role(request.name, request.role),
    ),
    method("Auth/RoleAdd", "/auth/role/add", lambda request: builders.role_add(request.name)),
    method("Auth/RoleGet", "/auth/role/get", lambda request: builders.role_get(request.role), role_get_response),
    method("Auth/RoleList", "/auth/role/list", lambda request: builders.role_list(), role_list_response),
    method("Auth/RoleDelete", "/auth/role/delete", lambda request: builders.role_delete(request.role)),
    method("Auth/RoleGrantPermission", "/auth/role/grant", grant_permission_command),
    method(
        "Auth/RoleRevokePermission",
        "/auth/role/revoke",
        lambda request: builders.role_revoke_permission(request.role, request.key, request.range_end),
    ),
)
