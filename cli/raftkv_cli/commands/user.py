"""`raftkv user add|delete|get|list|passwd|grant-role|revoke-role`: users and their roles.

The actions are named as in etcdctl.
"""

from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, action_arguments, perform, print_names, print_ok
from raftkv_cli.connect import open_client
from raftkv_cli.output import at_once, write_json, write_line, write_table
from raftkv_cli.secrets import new_password
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def add(call: Call) -> int:
    words = action_arguments(call)
    name, colon, given = words[0].partition(":")
    has_password = not call.flag("--no-password")
    if not has_password and (colon or "--new-user-password" in call.options or call.flag("--empty-password")):
        raise UsageError("--no-password and a password exclude each other")
    with open_client(call.settings) as client:  # it prompts for the password of the login first, as sudo does
        client.user_add(name, password_for(call, name, given if colon else None) if has_password else None)
    return print_ok(call)


def change_password(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.user_change_password(words[0], password_for(call, words[0]))
    return print_ok(call)


def password_for(call: Call, name: str, given: str | None = None) -> str:
    """Returns the new password. An empty one is usually an unset variable, so it needs --empty-password.

    Raises UsageError.
    """
    is_empty = call.flag("--empty-password")
    if "--new-user-password" in call.options:
        given = call.text("--new-user-password")
    password = given if given is not None else "" if is_empty else new_password(name)
    if is_empty and password:
        raise UsageError("--empty-password and a password exclude each other")
    if not password and not is_empty:
        raise UsageError(f"the new password of {name} is empty; confirm with --empty-password")
    return password


def delete(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.user_delete(words[0])
    return print_ok(call)


@at_once()
def get(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        roles = client.user_get(words[0])
    if call.output == "json":
        write_json({"name": words[0], "roles": roles})
    elif call.output == "table":
        write_table(("name", "roles"), [(words[0], ", ".join(roles))])
    else:
        for role in roles:
            write_line(role)
    return exit_codes.OK


@at_once()
def list_all(call: Call) -> int:
    with open_client(call.settings) as client:
        names = client.user_list()
    return print_names(call, names)


def grant_role(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.user_grant_role(*words)
    return print_ok(call)


def revoke_role(call: Call) -> int:
    words = action_arguments(call)
    with open_client(call.settings) as client:
        client.user_revoke_role(*words)
    return print_ok(call)


ACTIONS = {
    "add": Action(add, ("NAME",), options=("--new-user-password", "--empty-password", "--no-password")),
    "delete": Action(delete, ("NAME",)),
    "get": Action(get, ("NAME",)),
    "list": Action(list_all),
    "passwd": Action(change_password, ("NAME",), options=("--new-user-password", "--empty-password")),
    "grant-role": Action(grant_role, ("NAME", "ROLE")),
    "revoke-role": Action(revoke_role, ("NAME", "ROLE")),
}

VERB = Verb(
    description=(
        "Actions: add NAME[:PASSWORD]; delete NAME; get NAME; list; passwd NAME; grant-role NAME ROLE; revoke-role NAME ROLE.\n"
        "A new password is prompted for on a terminal, otherwise read as a line from standard input. To get started, see docs/auth.md."
    ),
    run=run,
    arguments=(
        Argument("ACTION", f"one of {', '.join(ACTIONS)}"),
        Argument("NAME", "name of the user", required=False),
        Argument("VALUE", "grant-role, revoke-role: name of the role", required=False),
    ),
    options=(
        Option("--new-user-password", "add, passwd: the new password; without it you are prompted", "PASSWORD"),
        Option("--empty-password", "add, passwd: required with an empty password, with which anybody can log in"),
        Option("--no-password", "add: a user without a password, who logs in with a client certificate"),
    ),
    examples=(
        ("raftkv user add root", "creates the first user and prompts for its password"),
        ("raftkv user grant-role root root", "grants the role that permits everything"),
        ("raftkv --user root user list", "after authentication is enabled"),
    ),
    writes=True,
)
