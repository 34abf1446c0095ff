"""`raftkv auth enable|disable|status`: turns authentication on or off."""

from raftkv_cli.call import Call
from raftkv_cli.spec import Action, Argument, Verb


def enable(call: Call) -> None:
    call.client.auth_enable()
    call.show_ok()


def disable(call: Call) -> None:
    call.client.auth_disable()
    call.show_ok()


def status(call: Call) -> None:
    found = call.client.auth_status()
    call.show(
        {"enabled": found.enabled, "revision": found.revision},
        "enabled" if found.enabled else "disabled",
        table=(("enabled", "revision"), [(str(found.enabled).lower(), found.revision)]),
    )


ACTIONS = {"enable": Action(enable), "disable": Action(disable), "status": Action(status)}

VERB = Verb(
    description=(
        "Actions: enable, disable, status. enable needs a user root that has the role root: create it with "
        "`raftkv user add root` and `raftkv user grant-role root root`. The members must also use mutual TLS "
        "between each other, or have allow_insecure_peers set."
    ),
    actions=ACTIONS,
    arguments=(Argument("ACTION", f"one of {', '.join(ACTIONS)}"),),
    examples=(
        ("raftkv auth enable", "from now on every request needs --user"),
        ("raftkv --user root auth disable", "requests work without --user again"),
    ),
    writes=True,
)
