"""`raftkv lease grant|revoke|keep-alive|ttl|list`: manages leases.

Ids are hexadecimal, as in etcdctl.
"""

from time import monotonic, sleep

from raftkv.common.durations import plain_number
from raftkv.errors import LeaseNotFound, RaftKVError
from raftkv_cli.call import Call, one_column, one_row
from raftkv_cli.output import lease_name, named_bytes, readable
from raftkv_cli.spec import Action, Argument, Option, UsageError, Verb, in_seconds, parse_lease

RETRY_SECONDS = 0.5


def grant(call: Call) -> None:
    ttl = seconds(call)
    granted = call.client.lease_grant(ttl)
    name = lease_name(granted.id)
    call.show(
        document(granted.id, ttl=granted.ttl), name, table=one_row({"id": name, "ttl": plain_number(granted.ttl)})
    )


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
    row = (
        lease_name(info.id),
        plain_number(info.remaining),
        plain_number(info.ttl),
        ", ".join(map(readable, info.keys)),
    )
    call.show(
        document(info.id, remaining=info.remaining, ttl=info.ttl, **keys),
        [plain_number(info.remaining), *(key + b"\n" for key in info.keys)],
        table=(("id", "remaining", "ttl", "keys"), [row]),
    )


def list_all(call: Call) -> None:
    found = call.client.leases()
    names = [lease_name(lease_id) for lease_id in found]
    call.show(map(document, found), names, table=one_column("id", names))


def keep_alive(call: Call) -> None:
    """Renews the lease whenever a third of its TTL has passed.

    Raises LeaseNotFound when it has expired or was revoked. With --once it returns after one renewal.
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
        call.show(document(lease_id, ttl=ttl), f"{lease_name(lease_id)} {plain_number(ttl)}")
        if call.flag("--once"):
            return
        sleep(ttl / 3)


def document(lease_id: int, **more: object) -> dict[str, object]:
    return {"id": lease_name(lease_id), "lease": lease_id, **more}


def wanted_lease(call: Call) -> int:
    return call.argument("ID", parse_lease)


def seconds(call: Call) -> float:
    text = call.arguments["TTL"]
    try:
        ttl = in_seconds(text)
    except ValueError:
        ttl = 0.0
    if not 0 < ttl < float("inf"):
        raise UsageError(f"TTL {text!r} is not a number of seconds above 0")
    return ttl


ID = Argument("ID", "id of the lease, in hexadecimal")
ACTIONS = {
    "grant": Action(
        grant,
        "create a lease, and print its id",
        (Argument("TTL", "seconds after which the lease expires unless it is renewed"),),
        examples=(
            ("raftkv lease grant 60", "prints an id such as 326963a02758b52a"),
            ("raftkv put worker/7 alive --lease $(raftkv lease grant 60)", "a key that is deleted after a minute"),
        ),
    ),
    "keep-alive": Action(
        keep_alive,
        "renew a lease until Ctrl-C",
        (ID,),
        (Option("--once", "renew once and exit"),),
        "Exit code 3: the lease has expired or was revoked.",
        examples=(("raftkv lease keep-alive 326963a02758b52a --once", "the lease has its whole TTL again"),),
    ),
    "ttl": Action(
        time_to_live,
        "print the remaining seconds of a lease",
        (ID,),
        (Option("--keys", "also print the keys of the lease"),),
        examples=(("raftkv lease ttl 326963a02758b52a --keys", "the remaining seconds, and then the keys"),),
    ),
    "list": Action(list_all, "list the ids of all leases", examples=(("raftkv lease list", "one id on each line"),)),
    "revoke": Action(
        revoke,
        "revoke a lease now",
        (ID,),
        examples=(("raftkv lease revoke 326963a02758b52a", "deletes the keys of the lease"),),
    ),
}

VERB = Verb(
    description="A lease expires unless it is renewed. Keys that were put with --lease are deleted with it.",
    actions=ACTIONS,
    aliases={"timetolive": "ttl"},  # as in etcdctl
    writes=True,
)
