"""`raftkv auth enable|disable|status`: turns authentication on or off."""

from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, perform, print_ok
from raftkv_cli.connect import open_client
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Verb


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def enable(call: Call) -> int:
    with open_client(call.settings) as client:
        client.auth_enable()
    return print_ok(call)


def disable(call: Call) -> int:
    with open_client(call.settings) as client:
        client.auth_disable()
    return print_ok(call)


def status(call: Call) -> int:
    with open_client(call.settings) as client:
        found = client.auth_status()
    if call.output == "json":
        write_json({"enabled": found.enabled, "revision": found.revision})
    elif call.output == "table":
        write_table(("enabled", "revision"), [(str(found.enabled).lower(), found.revision)])
    else:
        write_line("enabled" if found.enabled else "disabled")
    return exit_codes.OK


ACTIONS = {"enable": Action(enable), "disable": Action(disable), "status": Action(status)}

VERB = Verb(
    description="Actions: enable, disable, status. enable needs a user root that has the role root. See docs/auth.md.",
    run=run,
    arguments=(Argument("ACTION", f"one of {', '.join(ACTIONS)}"),),
    examples=(
        ("raftkv auth enable", "from now on every request needs --user"),
        ("raftkv --user root auth disable", "requests work without --user again"),
    ),
    writes=True,
)
