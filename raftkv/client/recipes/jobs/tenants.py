"""With users: which tenants a submitter may name.

The client checks this, because a job is only keys. It prevents mistakes, but a writer of the queue can forge it.
"""

from contextlib import suppress
from typing import Final, Iterable

from raftkv.client.recipes.base.adapter import ClientOperations
from raftkv.errors import PermissionDenied, UserNotFound

ROOT_ROLE: Final = "root"


async def check_tenants(kv: ClientOperations, tenants: Iterable[str]) -> None:
    """Raises PermissionDenied unless each is empty, the user or one of its roles. The role root may name any."""
    others = set(tenants) - {""}
    if not others or not (user := kv._user_name) or others == {user}:
        return
    roles: list[str] = []
    with suppress(UserNotFound):
        roles = await kv.user_get(user)
    allowed = {user, *roles}
    if others <= allowed or ROOT_ROLE in roles:
        return
    # A client can have a name, as that of its certificate, although the cluster requires no login.
    with suppress(PermissionDenied):
        if not (await kv.auth_status()).enabled:
            return
    raise PermissionDenied(
        f"user {user!r} may not submit jobs for tenant {min(others - allowed)!r}: "
        f"name {' or '.join(map(repr, sorted(allowed)))}, or no tenant; "
        "or have root grant a role of that name (`raftkv user grant-role`)"
    )
