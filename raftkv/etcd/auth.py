"""etcd's Auth service: the translations of the calls that are a single command, and helpers for the others.

UserAdd, UserChangePassword, Authenticate and AuthEnable are in daemon/etcd/auth.py: they hash a password, make a token, or check how
the members are connected.
"""

from typing import Final

from raftkv.etcd.methods import method
from raftkv.etcd.responses import HeaderIds, header
from raftkv.etcdpb import rpc_pb2 as rpc
from raftkv.wire.commands import Answer, Command
from raftkv.wire.users import (
    AUTH_DISABLE,
    AUTH_LIST,
    AUTH_STATUS,
    LIST_ROLES,
    LIST_USERS,
    ROLE_ADD,
    ROLE_DELETE,
    ROLE_GET,
    ROLE_GRANT_PERMISSION,
    ROLE_REVOKE_PERMISSION,
    USER_ADD,
    USER_CHANGE_PASSWORD,
    USER_DELETE,
    USER_GET,
    USER_GRANT_ROLE,
    USER_REVOKE_ROLE,
)


def has_password(request: rpc.AuthUserAddRequest) -> bool:
    """Whether the new user gets a password, possibly an empty one. As in etcd, a hash in the request is ignored."""
    return not request.options.no_password


def user_add_command(request: rpc.AuthUserAddRequest, password_hash: str) -> Command:
    return [USER_ADD, 0, request.name, password_hash, not has_password(request)]


def change_password_command(request: rpc.AuthUserChangePasswordRequest, password_hash: str) -> Command:
    return [USER_CHANGE_PASSWORD, 0, request.name, password_hash]


def grant_permission_command(request: rpc.AuthRoleGrantPermissionRequest) -> Command:
    kind = int(request.perm.permType) if request.HasField("perm") else None
    return [ROLE_GRANT_PERMISSION, 0, request.name, kind, request.perm.key, request.perm.range_end]


def status_response(request: rpc.AuthStatusRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthStatusResponse:
    _, revision, enabled, auth_revision = answer
    return rpc.AuthStatusResponse(header=header(ids, revision), enabled=enabled, authRevision=auth_revision)


def user_get_response(request: rpc.AuthUserGetRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthUserGetResponse:
    return rpc.AuthUserGetResponse(header=header(ids, answer[1]), roles=answer[2])


def user_list_response(request: rpc.AuthUserListRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthUserListResponse:
    return rpc.AuthUserListResponse(header=header(ids, answer[1]), users=answer[2])


def role_list_response(request: rpc.AuthRoleListRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthRoleListResponse:
    return rpc.AuthRoleListResponse(header=header(ids, answer[1]), roles=answer[2])


def role_get_response(request: rpc.AuthRoleGetRequest, answer: Answer, ids: HeaderIds) -> rpc.AuthRoleGetResponse:
    response = rpc.AuthRoleGetResponse(header=header(ids, answer[1]))
    for kind, key, range_end in answer[2]:
        response.perm.add(key=key, range_end=range_end).permType = kind
    return response


# The second item of a command is 0: clients of etcd have no session, and these reads have no flags.
AUTH_METHODS: Final = (
    method("Auth/AuthDisable", "/auth/disable", lambda request: [AUTH_DISABLE, 0]),
    method("Auth/AuthStatus", "/auth/status", lambda request: [AUTH_STATUS, 0], status_response),
    method("Auth/UserGet", "/auth/user/get", lambda request: [USER_GET, 0, request.name], user_get_response),
    method("Auth/UserList", "/auth/user/list", lambda request: [AUTH_LIST, 0, LIST_USERS], user_list_response),
    method("Auth/UserDelete", "/auth/user/delete", lambda request: [USER_DELETE, 0, request.name]),
    method("Auth/UserGrantRole", "/auth/user/grant", lambda request: [USER_GRANT_ROLE, 0, request.user, request.role]),
    method(
        "Auth/UserRevokeRole", "/auth/user/revoke", lambda request: [USER_REVOKE_ROLE, 0, request.name, request.role]
    ),
    method("Auth/RoleAdd", "/auth/role/add", lambda request: [ROLE_ADD, 0, request.name]),
    method("Auth/RoleGet", "/auth/role/get", lambda request: [ROLE_GET, 0, request.role], role_get_response),
    method("Auth/RoleList", "/auth/role/list", lambda request: [AUTH_LIST, 0, LIST_ROLES], role_list_response),
    method("Auth/RoleDelete", "/auth/role/delete", lambda request: [ROLE_DELETE, 0, request.role]),
    method("Auth/RoleGrantPermission", "/auth/role/grant", grant_permission_command),
    method(
        "Auth/RoleRevokePermission",
        "/auth/role/revoke",
        lambda request: [ROLE_REVOKE_PERMISSION, 0, request.role, request.key, request.range_end],
    ),
)
