"""`raftkv lease grant|revoke|keep-alive|ttl|list`: manages leases.

Ids are hexadecimal, as in etcdctl.
"""

from time import monotonic, sleep

from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv_cli.call import Call, one_column, one_row
from raftkv_cli.output import lease_name, named_bytes, readable
from raftkv_cli.parse import suggestion
from raftkv_cli.spec import Argument, Option, UsageError, Verb, converted, in_seconds, parse_lease

RETRY_SECONDS = 0.5


def run(call: Call) -> None:
    action = call.arguments["ACTION"]
    perform = ACTIONS.get(action)
    if perform is None:
        raise UsageError(
            f"unknown action {action!r}{suggestion(action, ACTIONS)}: grant, revoke, keep-alive, ttl or list"
        )
    if call.flag("--once") and action != "keep-alive":
        raise UsageError("--once belongs to keep-alive")
    if call.flag("--keys") and perform is not time_to_live:
        raise UsageError("--keys belongs to ttl")
    if action == "list" and "VALUE" in call.arguments:
        raise UsageError("list takes no more arguments")
    perform(call)


def grant(call: Call) -> None:
    ttl = seconds(call)
    granted = call.client.lease_grant(ttl)
    name = lease_name(granted.id)
    call.show(document(granted.id, ttl=granted.ttl), name, table=one_row({"id": name, "ttl": f"{granted.ttl:g}"}))


def revoke(call: Call) -> None:
    lease_id = wanted_lease(call)
    deleted = call.client.lease_revoke(lease_id)
    call.show(
        document(lease_id, deleted=deleted), "OK", table=one_row({"id": lease_name(lease_id), "deleted": deleted})
    )


def time_to_live(call: Call) -> None:
    lease_id = wanted_lease(call)
    info = call.client.lease_ttl(lease_id, keys=call.flag("--keys"))
    keys = {"keys": [named_bytes("key", key) for key in info.keys]} if call.flag("--keys") else {}
    row = (lease_name(info.id), f"{info.remaining:g}", f"{info.ttl:g}", ", ".join(map(readable, info.keys)))
    call.show(
        document(info.id, remaining=info.remaining, ttl=info.ttl, **keys),
        [f"{info.remaining:g}", *(key + b"\n" for key in info.keys)],
        table=(("id", "remaining", "ttl", "keys"), [row]),
    )


def list_all(call: Call) -> None:
    found = call.client.leases()
    names = [lease_name(lease_id) for lease_id in found]
    call.show(map(document, found), names, table=one_column("id", names))


def keep_alive(call: Call) -> None:
    """Renews the lease whenever a third of its TTL has passed.

    Raises LeaseNotFound when it has ended. With --once it returns after one renewal.
    """
    lease_id, client, valid_until = wanted_lease(call), call.client, 0.0
    while True:
        sent_at = monotonic()
        try:
            ttl = client.lease_keep_alive_once(lease_id)
        except LeaseNotFound:
            raise
        except RaftKVError:
            # Retry only while the lease is known to be valid. A failure of the first renewal is raised at once.
            if monotonic() + RETRY_SECONDS >= valid_until:
                raise
            sleep(RETRY_SECONDS)
            continue
        valid_until = sent_at + ttl
        call.show(document(lease_id, ttl=ttl), f"{lease_name(lease_id)} {ttl:g}")
        if call.flag("--once"):
            return
        sleep(ttl / 3)


def document(lease_id: int, **more: object) -> dict[str, object]:
    return {"id": lease_name(lease_id), "lease": lease_id, **more}


def wanted_lease(call: Call) -> int:
    if "VALUE" not in call.arguments:
        raise UsageError(f"{call.arguments['ACTION']} needs the ID of a lease")
    return converted("ID", call.arguments["VALUE"], parse_lease)


def seconds(call: Call) -> float:
    text = call.arguments.get("VALUE")
    if text is None:
        raise UsageError("grant needs a TTL in seconds")
    try:
        ttl = in_seconds(text)
    except ValueError:
        ttl = 0.0
    if not 0 < ttl < float("inf"):
        raise UsageError(f"TTL {text!r} is not a number of seconds above 0")
    return ttl


ACTIONS = {
    "grant": grant,
    "revoke": revoke,
    "keep-alive": keep_alive,
    "ttl": time_to_live,
    "timetolive": time_to_live,  # as in etcdctl
    "list": list_all,
}

VERB = Verb(
    description=(
        "grant TTL creates a lease that expires after TTL seconds, and prints its id. "
        "Keys that were put with --lease are deleted when it ends. keep-alive ID renews it until Ctrl-C, "
        "ttl ID prints the remaining seconds, revoke ID ends it now. Ids are hexadecimal."
    ),
    run=run,
    arguments=(
        Argument("ACTION", "grant, revoke, keep-alive, ttl or list"),
        Argument("VALUE", "grant: the TTL in seconds; revoke, keep-alive, ttl: the ID", required=False),
    ),
    options=(
        Option("--once", "keep-alive: renew once and exit"),
        Option("--keys", "ttl: also print the keys of the lease"),
    ),
    examples=(
        ("raftkv lease grant 60", "prints an id such as 326963a02758b52a"),
        ("raftkv put worker/7 alive --lease 326963a02758b52a", "a key that is deleted when the lease ends"),
        ("raftkv lease keep-alive 326963a02758b52a", "renews it until Ctrl-C"),
        ("raftkv lease ttl 326963a02758b52a --keys", "the remaining seconds and the keys of the lease"),
    ),
    writes=True,
)
