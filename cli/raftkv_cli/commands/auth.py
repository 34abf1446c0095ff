"""`raftkv auth enable|disable|status`: turns authentication on or off."""

from raftkv.doctor import exposed_ports
from raftkv_cli.call import Call
from raftkv_cli.connection.connect import is_etcd, status_rows
from raftkv_cli.output import write_message
from raftkv_cli.spec import Action, Verb


def enable(call: Call) -> None:
    # The members are asked first, because afterwards their status needs a login.
    rows = [] if is_etcd(call.settings) else status_rows(call.client)
    call.client.auth_enable()
    call.show_ok()
    for finding in exposed_ports(rows, "exposures_with_users"):
        write_message("auth enable", f"warning: {finding.text}; {finding.repair}")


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


ACTIONS = {
    "enable": Action(
        enable,
        "require a login for every request",
        description=(
            "This needs a user root that has the role root: create it with `raftkv user add root` and `raftkv user "
            "grant-role root root`. The members must also use mutual TLS between each other, or have "
            "allow_insecure_peers set. A warning on stderr names the members whose peer port is open, or accepts "
            "the certificates of clients."
        ),
        examples=(("raftkv auth enable", "from now on every request needs --user"),),
    ),
    "disable": Action(
        disable,
        "accept requests without a login, and revoke all logins",
        examples=(("raftkv --user root auth disable", "prompts for the password of root"),),
    ),
    "status": Action(
        status, "print whether a login is required", examples=(("raftkv auth status", "prints enabled or disabled"),)
    ),
}

VERB = Verb(actions=ACTIONS, writes=True)
