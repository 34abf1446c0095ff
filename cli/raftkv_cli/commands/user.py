"""`raftkv user add|delete|get|list|passwd|grant-role|revoke-role`: users and their roles.

The actions are named as in etcdctl.
"""

import shlex

from raftkv.common.input_text import without_password
from raftkv_cli.call import Call, one_column, one_row
from raftkv_cli.connection.secrets import new_password
from raftkv_cli.output import readable
from raftkv_cli.spec import Action, Argument, Failed, Option, UsageError, Verb


def add(call: Call) -> None:
    name, colon, given = call.arguments["NAME"].partition(":")
    has_password = not call.flag("--no-password")
    if not has_password and (colon or "--new-user-password" in call.options or call.flag("--empty-password")):
        raise UsageError("--no-password and a password exclude each other")
    client = call.client  # open the client first, so that the login password is prompted for before the new one
    client.user_add(name, password_for(call, name, given if colon else None) if has_password else None)
    call.show_ok()


def change_password(call: Call) -> None:
    name = call.arguments["NAME"]
    call.client.user_change_password(name, password_for(call, without_password(name)))
    call.show_ok()


def password_for(call: Call, name: str, given: str | None = None) -> str:
    """Returns the new password. An empty one is usually an unset variable, so it needs --empty-password.

    Raises UsageError.
    """
    is_empty = call.flag("--empty-password")
    if "--new-user-password" in call.options:
        if given not in (None, call.text("--new-user-password")):
            raise UsageError("NAME:PASSWORD and --new-user-password give two passwords: leave one out")
        given = call.text("--new-user-password")
    password = given if given is not None else "" if is_empty else new_password(name)
    if is_empty and password:
        raise UsageError("--empty-password and a password exclude each other")
    if not password and not is_empty:
        raise UsageError(f"the new password of {name} is empty; confirm with --empty-password")
    return password


def delete(call: Call) -> None:
    name = call.arguments["NAME"]
    if not call.flag("--keep-jobs"):
        call.client.user_get(name)  # An unknown user and a missing right are reported before the search.
        if commands := cancellations(call, name):
            raise Failed(
                f"{name} was not deleted, because their recurring jobs would keep running: cancel them with "
                f"{' and '.join(commands)}, or add --keep-jobs"
            )
    call.client.user_delete(name)
    call.show_ok()


def cancellations(call: Call, name: str) -> list[str]:
    """For each queue in which the user has recurring jobs, the command that cancels them."""
    from raftkv_cli.jobs.listing import all_queues

    commands = []
    for queue in all_queues(call):
        waiting = call.client.jobs(queue).scan(state="submitted")
        if ids := sorted(job.id for job in waiting if job.is_recurring and job.submitter == name):
            words = ["--", *ids] if any(each.startswith("-") for each in ids) else ids
            commands.append(f"`{shlex.join(['raftkv', 'job', 'cancel', '--queue', readable(queue), *words])}`")
    return commands


def get(call: Call) -> None:
    name = call.arguments["NAME"]
    roles = call.client.user_get(name)
    call.show({"name": name, "roles": roles}, roles, table=one_row({"name": name, "roles": ", ".join(roles)}))


def list_all(call: Call) -> None:
    names = call.client.user_list()
    call.show(names, names, table=one_column("name", names))


def grant_role(call: Call) -> None:
    call.client.user_grant_role(call.arguments["NAME"], call.arguments["ROLE"])
    call.show_ok()


def revoke_role(call: Call) -> None:
    call.client.user_revoke_role(call.arguments["NAME"], call.arguments["ROLE"])
    call.show_ok()


NAME, ROLE = Argument("NAME", "name of the user"), Argument("ROLE", "name of the role")
PASSWORD = (
    Option("--new-user-password", "the new password; without it you are prompted", "PASSWORD"),
    Option("--empty-password", "required with an empty password, with which anybody can log in"),
)
PROMPT = "The password is prompted for on a terminal, and otherwise read as a line from standard input."
ACTIONS = {
    "add": Action(
        add,
        "create a user",
        (NAME._replace(help="name of the user, or NAME:PASSWORD"),),
        (
            *PASSWORD,
            Option(
                "--no-password",
                "a user without a password, who logs in with a client certificate and cannot get a password later",
            ),
        ),
        PROMPT,
        examples=(("raftkv user add ann", "prompts for the password"),),
    ),
    "passwd": Action(
        change_password,
        "change the password of a user",
        (NAME,),
        PASSWORD,
        PROMPT,
        examples=(("raftkv user passwd ann < password.txt", "takes the first line of the file"),),
    ),
    "grant-role": Action(
        grant_role,
        "give a user a role",
        (NAME, ROLE),
        examples=(("raftkv user grant-role ann root", "the role root permits everything"),),
    ),
    "revoke-role": Action(
        revoke_role,
        "take a role from a user",
        (NAME, ROLE),
        examples=(("raftkv user revoke-role ann root", "the other roles of ann stay"),),
    ),
    "get": Action(
        get, "print the roles of a user", (NAME,), examples=(("raftkv user get ann", "one role on each line"),)
    ),
    "list": Action(list_all, "list the users", examples=(("raftkv user list", "one name on each line"),)),
    "delete": Action(
        delete,
        "delete a user",
        (NAME,),
        (Option("--keep-jobs", "delete the user at once, and let their recurring jobs keep running"),),
        "It is refused while the user has recurring jobs. The error has the commands that cancel them.",
        examples=(("raftkv user delete ann", "ann can no longer log in"),),
    ),
}

VERB = Verb(
    description=(
        "Manages users and their roles. To get started, create the user root, grant it the role root, and run "
        "`raftkv auth enable`."
    ),
    actions=ACTIONS,
    writes=True,
)
