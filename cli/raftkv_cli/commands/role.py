"""`raftkv role add|delete|get|list|grant-permission|revoke-permission|set-quota`: roles, permissions and quotas."""

from typing import Any, Callable, cast, get_args

from raftkv.client.sansio.auth_requests import Kind, Permission, Quota
from raftkv.wire.commands import prefix_range_end
from raftkv_cli.call import Call, one_column
from raftkv_cli.connect import OPEN_END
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
    limits = {option[2:].replace("-", "_"): call.options[option] for option in QUOTAS if option in call.options}
    if not limits:
        raise UsageError(f"set-quota needs at least one of {', '.join(QUOTAS)}")
    call.client.role_set_quota(call.arguments["ROLE"], **limits)
    call.show_ok()


def or_none(convert: Callable[[str], int]) -> Callable[[str], int | None]:
    """Wraps a converter so that it also accepts the word `none`, as None."""
    return lambda text: None if text == "none" else convert(text)


def list_all(call: Call) -> None:
    names = call.client.role_list()
    call.show(names, names, table=one_column("name", names))


def grant(call: Call) -> None:
    kind = cast(Kind, call.argument("KIND", OneOf(*get_args(Kind))))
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


RANGES = ("--prefix", "--from-key", "--all")
QUOTAS = ("--bytes", "--leases", "--pool-requests")
ACTIONS = {
    "add": Action(add, ("ROLE",)),
    "delete": Action(delete, ("ROLE",)),
    "get": Action(get, ("ROLE",)),
    "list": Action(list_all),
    "grant-permission": Action(grant, ("ROLE", "KIND", "KEY"), ("RANGE_END",), RANGES),
    "revoke-permission": Action(revoke, ("ROLE", "KEY"), ("RANGE_END",), RANGES),
    "set-quota": Action(set_quota, ("ROLE",), (), QUOTAS),
}

VERB = Verb(
    description=(
        "Actions: add ROLE; delete ROLE; get ROLE; list; grant-permission ROLE KIND KEY [RANGE_END]; "
        "revoke-permission ROLE KEY [RANGE_END]; set-quota ROLE.\n"
        "KIND is read, write or readwrite. revoke-permission needs exactly the range that was granted. "
        "set-quota changes only the quotas that it names; the value none removes one."
    ),
    actions=ACTIONS,
    arguments=(
        Argument("ACTION", f"one of {', '.join(ACTIONS)}"),
        Argument("NAME", "name of the role", required=False),
        Argument("VALUE", "grant-permission: KIND; revoke-permission: KEY", required=False),
        Argument("MORE", "grant-permission: KEY; revoke-permission: RANGE_END", required=False),
        Argument("FURTHER", "grant-permission: RANGE_END", required=False),
    ),
    options=(
        Option("--prefix", "all keys that start with KEY"),
        Option("--from-key", "KEY and all keys after it"),
        Option("--all", "required with an empty KEY and --prefix or --from-key, which means every key"),
        Option(
            "--bytes",
            "set-quota: size of the keys and values that the role may write, such as 1GiB",
            "SIZE",
            convert=or_none(in_bytes),
        ),
        Option("--leases", "set-quota: leases of all users of the role", "N", convert=or_none(integer_at_least(0))),
        Option(
            "--pool-requests",
            "set-quota: their granted and waiting requests of pools",
            "N",
            convert=or_none(integer_at_least(0)),
        ),
    ),
    examples=(
        ("raftkv role add jobs", "creates a role without permissions"),
        ("raftkv role grant-permission jobs readwrite jobs/ --prefix", "all keys that start with jobs/"),
        ("raftkv role set-quota jobs --bytes 1GiB --leases 5000", "limits what its users can take"),
        ("raftkv role get jobs", "prints its permissions, its quotas and their use"),
    ),
    writes=True,
)
