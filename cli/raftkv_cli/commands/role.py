"""`raftkv role add|delete|get|list|grant-permission|revoke-permission`: roles and their permissions on key ranges."""

from typing import TYPE_CHECKING, Any

from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, action_arguments, perform, print_names, print_ok
from raftkv_cli.connect import OPEN_END, key_bytes, open_client
from raftkv_cli.output import at_once, named_bytes, readable, write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb

if TYPE_CHECKING:
    from raftkv.client.auth_requests import Kind, Permission

KINDS: "tuple[Kind, ...]" = ("read", "write", "readwrite")


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def add(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.role_add(words[0])
    return print_ok(call)


def delete(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.role_delete(words[0])
    return print_ok(call)


@at_once()
def get(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        permissions = client.role_get(words[0])
    if call.output == "json":
        write_json({"name": words[0], "permissions": [document(permission) for permission in permissions]})
    elif call.output == "table":
        write_table(("kind", "range"), [(permission.kind, printable(permission)) for permission in permissions])
    else:
        for permission in permissions:
            write_line(f"{permission.kind} {printable(permission)}")
    return exit_codes.OK


@at_once()
def list_all(call: Call) -> int:
    with open_client(call.settings) as client:
        names = client.role_list()
    return print_names(call, names)


def grant(call: Call) -> int:
    words = action_arguments(call)
    role, kind = words[:2]
    chosen = next((known for known in KINDS if known == kind), None)
    if chosen is None:
        raise UsageError(f"KIND {kind!r} is not one of {', '.join(KINDS)}")
    with open_client(call.settings) as client:
        client.role_grant_permission(role, chosen, **bounds(call, words[2:]))
    return print_ok(call)


def revoke(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.role_revoke_permission(words[0], **bounds(call, words[1:]))
    return print_ok(call)


def bounds(call: Call, words: list[str]) -> dict[str, Any]:
    """Converts KEY [RANGE_END] and the options to the range arguments of the client. Raises UsageError."""
    if len(words) == 2 and (call.flag("--prefix") or call.flag("--from-key")):
        raise UsageError("RANGE_END, --prefix and --from-key exclude each other")
    if call.flag("--prefix") and call.flag("--from-key"):
        raise UsageError("--prefix and --from-key exclude each other")
    if not words[0] and (call.flag("--prefix") or call.flag("--from-key")) and not call.flag("--all"):
        raise UsageError("KEY is empty, which means every key; confirm with --all")
    if call.flag("--prefix"):
        return {"prefix": key_bytes(words[0]) if words[0] else b""}
    key = key_bytes(words[0]) if words[0] or not call.flag("--from-key") else OPEN_END
    if call.flag("--from-key"):
        return {"key": key, "range_end": OPEN_END}
    return {"key": key, "range_end": key_bytes(words[1], "RANGE_END") if len(words) == 2 else None}


def printable(permission: "Permission") -> str:
    """Describes the range of a permission."""
    key, end = permission.key, permission.range_end
    if not end:
        return readable(key)
    if end == OPEN_END:
        return "everything" if key == OPEN_END else f"from {readable(key)} on"
    from raftkv.wire.commands import prefix_range_end

    return (
        f"{readable(key)}* (prefix)"
        if prefix_range_end(key) == end
        else f"from {readable(key)} to before {readable(end)}"
    )


def document(permission: "Permission") -> dict[str, Any]:
    return {
        "kind": permission.kind,
        **named_bytes("key", permission.key),
        **named_bytes("range_end", permission.range_end),
    }


RANGES = ("--prefix", "--from-key", "--all")
ACTIONS = {
    "add": Action(add, ("ROLE",)),
    "delete": Action(delete, ("ROLE",)),
    "get": Action(get, ("ROLE",)),
    "list": Action(list_all),
    "grant-permission": Action(grant, ("ROLE", "KIND", "KEY"), ("RANGE_END",), RANGES),
    "revoke-permission": Action(revoke, ("ROLE", "KEY"), ("RANGE_END",), RANGES),
}

VERB = Verb(
    description=(
        "Actions: add ROLE; delete ROLE; get ROLE; list; grant-permission ROLE KIND KEY [RANGE_END]; revoke-permission ROLE KEY [RANGE_END].\n"
        "KIND is read, write or readwrite. revoke-permission needs exactly the range that was granted."
    ),
    run=run,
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
    ),
    examples=(
        ("raftkv role add jobs", "creates a role without permissions"),
        ("raftkv role grant-permission jobs readwrite jobs/ --prefix", "all keys that start with jobs/"),
        ("raftkv role get jobs", "prints its permissions"),
    ),
    writes=True,
)
