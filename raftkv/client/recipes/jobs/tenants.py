"""Checks which tenants a submitter may name in a cluster with users.

The client makes this check, because to the cluster a job is only a set of keys. The check prevents mistakes, but any
user who may write the queue can forge a tenant.
"""

from contextlib import suppress
from typing import Final, Iterable

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.errors import PermissionDenied, UserNotFound

ROOT_ROLE: Final = "root"


async def check_tenants(kv: ClientOperations, tenants: Iterable[str]) -> None:
    """Raise PermissionDenied unless each tenant is empty, the user's name, or one of the user's roles.

    A user with the role root may name any tenant.
    """
    others = set(tenants) - {""}
    if not others or not (user := kv._user_name) or others == {user}:
        return
    roles: list[str] = []
    with suppress(UserNotFound):
        roles = await kv.user_get(user)
    allowed = {user, *roles}
    if others <= allowed or ROOT_ROLE in roles:
        return
    # A client can have a user name, for example from its certificate, although the cluster requires no login.
    with suppress(PermissionDenied):
        if not (await kv.auth_status()).enabled:
            return
    raise PermissionDenied(
        f"user {user!r} may not submit jobs for tenant {min(others - allowed)!r}: "
        f"name {' or '.join(map(repr, sorted(allowed)))}, or no tenant; "
        "or have root grant a role of that name (`raftkv user grant-role`)"
    )
