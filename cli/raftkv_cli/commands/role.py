"""`raftkv role add|delete|get|list|grant-permission|revoke-permission|set-quota`: roles, permissions and quotas."""

from typing import Any, Callable, cast, get_args

from raftkv.client.sansio.auth_requests import Permission, PermissionKind, Quota
from raftkv.wire.commands import prefix_range_end
from raftkv_cli.call import Call, one_column
from raftkv_cli.connection.connect import OPEN_END
from raftkv_cli.converters import in_bytes, integer_at_least
from raftkv_cli.output import named_bytes, readable
from raftkv_cli.spec import Action, Argument, OneOf, Option, UsageError, Verb


def add(call: Call) -> None:
    call.client.role_add(call.arguments["ROLE"])
    call.show_ok()


def delete(call: Call) -> None:
    call.client.role_delete(call.arguments["ROLE"])
    call.show_ok()


def get(call: Call) -> None:
    permissions = call.client.role_get(call.arguments["ROLE"])
    rows: list[tuple[str, str]] = [(permission.kind, printable(permission)) for permission in permissions]
    found: dict[str, Any] = {"name": call.arguments["ROLE"], "permissions": list(map(document, permissions))}
    if quotas := call.client.role_quotas(call.arguments["ROLE"]):
        rows += [("quota", quota_text(kind, quota)) for kind, quota in quotas.items()]
        found["quotas"] = {kind: quota._asdict() for kind, quota in quotas.items()}
    call.show(found, map(" ".join, rows), table=(("kind", "range"), rows))


def quota_text(kind: str, quota: Quota) -> str:
    if quota.used is None:
        return f"{kind}: {quota.limit}, the use is being counted"
    return f"{kind}: {quota.used} of {quota.limit} used"


def set_quota(call: Call) -> None:
    names = [option.name for option in QUOTAS]
    limits = {name[2:].replace("-", "_"): call.options[name] for name in names if name in call.options}
    if not limits:
        raise UsageError(f"set-quota needs at least one of {', '.join(names)}")
    call.client.role_set_quota(call.arguments["ROLE"], **limits)
    call.show_ok()


def or_none(convert: Callable[[str], int]) -> Callable[[str], int | None]:
    """Wraps a converter so that it also accepts the word `none`, as None."""
    return lambda text: None if text == "none" else convert(text)


def list_all(call: Call) -> None:
    names = call.client.role_list()
    call.show(names, names, table=one_column("name", names))


def grant(call: Call) -> None:
    kind = cast(PermissionKind, call.argument("KIND", OneOf(*get_args(PermissionKind))))
    call.client.role_grant_permission(call.arguments["ROLE"], kind, **bounds(call))
    call.show_ok()


def revoke(call: Call) -> None:
    call.client.role_revoke_permission(call.arguments["ROLE"], **bounds(call))
    call.show_ok()


def bounds(call: Call) -> dict[str, Any]:
    """Converts KEY [RANGE_END] and the options to the range arguments of the client. Raises UsageError."""
    if "RANGE_END" in call.arguments and (call.flag("--prefix") or call.flag("--from-key")):
        raise UsageError("RANGE_END, --prefix and --from-key exclude each other")
    option = call.at_most_one("--prefix", "--from-key")
    if not option:
        return {"key": call.key(), "range_end": call.key("RANGE_END") if "RANGE_END" in call.arguments else None}
    key = call.key() if call.arguments["KEY"] else b""
    if not key and not call.flag("--all"):
        raise UsageError("KEY is empty, which means every key; confirm with --all")
    return {"prefix": key} if option == "--prefix" else {"key": key or OPEN_END, "range_end": OPEN_END}


def printable(permission: Permission) -> str:
    """Describes the range of a permission."""
    key, end = permission.key, permission.range_end
    if not end:
        return readable(key)
    if end == OPEN_END:
        return "everything" if key == OPEN_END else f"from {readable(key)} on"
    if end == prefix_range_end(key):
        return f"{readable(key)}* (prefix)"
    return f"from {readable(key)} to before {readable(end)}"


def document(permission: Permission) -> dict[str, Any]:
    return {
        "kind": permission.kind,
        **named_bytes("key", permission.key),
        **named_bytes("range_end", permission.range_end),
    }


ROLE = Argument("ROLE", "name of the role")
KEYS = (
    Argument("KEY", "a key, or the first key of a range"),
    Argument("RANGE_END", "the first key after the range", required=False),
)
RANGES = (
    Option("--prefix", "all keys that start with KEY"),
    Option("--from-key", "KEY and all keys after it"),
    Option("--all", "required with an empty KEY and --prefix or --from-key, which means every key"),
)
COUNT = or_none(integer_at_least(0))
QUOTAS = (
    Option(
        "--bytes",
        "size of the keys and values that the role may write, such as 1GiB",
        "SIZE",
        convert=or_none(in_bytes),
    ),
    Option("--leases", "leases of all users of the role", "N", convert=COUNT),
    Option("--pool-requests", "granted and waiting requests of pools of all users of the role", "N", convert=COUNT),
)
ACTIONS = {
    "add": Action(add, "create a role", (ROLE,), examples=(("raftkv role add jobs", "it has no permissions yet"),)),
    "grant-permission": Action(
        grant,
        "let a role read or write keys",
        (ROLE, Argument("KIND", "read, write or readwrite"), *KEYS),
        RANGES,
        examples=(("raftkv role grant-permission jobs readwrite jobs/ --prefix", "all keys that start with jobs/"),),
    ),
    "revoke-permission": Action(
        revoke,
        "take a permission from a role",
        (ROLE, *KEYS),
        RANGES,
        "Name exactly the range that was granted.",
        examples=(("raftkv role revoke-permission jobs jobs/ --prefix", "the permission for the prefix jobs/"),),
    ),
    "set-quota": Action(
        set_quota,
        "limit what the users of a role can take",
        (ROLE,),
        QUOTAS,
        "Only the quotas that are named change. The value none removes one.",
        examples=(("raftkv role set-quota jobs --bytes 1GiB --leases 5000", "for all its users together"),),
    ),
    "get": Action(
        get,
        "print the permissions and quotas of a role",
        (ROLE,),
        examples=(("raftkv role get jobs", "also shows how much of each quota is used"),),
    ),
    "list": Action(list_all, "list the roles", examples=(("raftkv role list", "one name on each line"),)),
    "delete": Action(
        delete, "delete a role", (ROLE,), examples=(("raftkv role delete jobs", "its users lose its permissions"),)
    ),
}

VERB = Verb(actions=ACTIONS, writes=True)
