"""`raftkv semaphore NAME --capacity N -- COMMAND...`: runs a command while holding a share of a semaphore.

The exit codes are those of `raftkv lock`: the command's own, 4 if the semaphore was not acquired, 1 if it was lost.
"""

from raftkv.recipes.queue_entry import process_name
from raftkv.recipes.semaphore import Entry, Semaphore
from raftkv_cli import exit_codes
from raftkv_cli.actions import print_ok
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.held_command import TTL_SECONDS
from raftkv_cli.holding import Holding
from raftkv_cli.leaseid import lease_name
from raftkv_cli.output import named_bytes, readable, write_json, write_table
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, integer_at_least

PRIORITY_MAX = 2**31 - 1
CAPACITY_MAX = 2**31 - 1
SHARE = Holding("semaphore", "RAFTKV_SEMAPHORE", "the semaphore", "the semaphore is released")


def run(call: Call) -> int:
    name = key_bytes(call.arguments["NAME"], "NAME")
    asks = [option for option in ("--queue", "--resize") if option in call.options]
    if len(asks) > 1:
        raise UsageError("--queue and --resize exclude each other")
    if asks:
        if call.rest:
            raise UsageError(f"{asks[0]} cannot be combined with a command")
        return show_queue(call, name) if call.flag("--queue") else resize(call, name)
    capacity, weight = call.number("--capacity"), call.number("--weight", 1)
    if not capacity:
        raise UsageError("--capacity is required: the total weight that can be held at a time")
    if weight > capacity:
        raise UsageError(f"--weight {weight} is more than --capacity {capacity}")
    return hold(call, name, capacity, weight)


def hold(call: Call, name: bytes, capacity: int, weight: int) -> int:
    owner = process_name()
    with open_client(call.settings) as client:
        semaphore = client.semaphore(
            name,
            capacity,
            weight=weight,
            priority=call.number("--priority"),
            ttl=call.seconds("--ttl", TTL_SECONDS),
            owner=owner,
        )
        what, acquire, release = f"semaphore {readable(name)}", semaphore.acquire, semaphore.release
        return SHARE.run(
            call, client, semaphore, what, acquire, release, lambda: describe(semaphore, call.arguments["NAME"])
        )


def describe(semaphore: Semaphore, name: str) -> str:
    """What a new waiter waits for."""
    status = semaphore.status()
    owners = ", ".join(entry.owner for entry in status.held) or "nobody"
    return f"waiting for semaphore {name}: {status.used} of {status.capacity} held by {owners}"


def resize(call: Call, name: bytes) -> int:
    capacity = call.number("--resize")
    with open_client(call.settings) as client:
        client.semaphore(name, capacity).resize(capacity)
    return print_ok(call)


def show_queue(call: Call, name: bytes) -> int:
    with open_client(call.settings) as client:
        standing = client.semaphore(name, 1).status()
    line = [("in", entry) for entry in standing.held] + [("waits", entry) for entry in standing.waiting]
    if call.output == "json":
        write_json(
            {
                "capacity": standing.capacity,
                "used": standing.used,
                "queue": [document(state, entry) for state, entry in line],
            }
        )
    else:
        rows = [(state, entry.created, entry.weight, entry.priority, entry.owner) for state, entry in line]
        write_table(("state", "token", "weight", "priority", "owner"), rows)
    return exit_codes.OK


def document(state: str, entry: Entry) -> dict[str, object]:
    return {
        "state": state,
        "token": entry.created,
        "weight": entry.weight,
        "priority": entry.priority,
        "lease": lease_name(entry.lease),
        "owner": entry.owner,
        **named_bytes("key", entry.key),
    }


VERB = Verb(
    description=(
        "Waits until --weight fits into the free capacity, runs COMMAND and returns its exit code. Requests are served in order: a small one does "
        "not overtake a large one. Exit code 4: not acquired within --wait. Exit code 1: the semaphore was lost, and COMMAND was terminated. COMMAND "
        "gets RAFTKV_SEMAPHORE_NAME, RAFTKV_SEMAPHORE_KEY and RAFTKV_SEMAPHORE_TOKEN in its environment. Without COMMAND it prints the token and "
        "holds the semaphore until Ctrl-C."
    ),
    run=run,
    arguments=(Argument("NAME", "name of the semaphore"),),
    options=(
        Option(
            "--capacity",
            "total weight that can be held at a time; must be the same for all users of the semaphore",
            "N",
            convert=integer_at_least(1, CAPACITY_MAX),
        ),
        Option("--weight", "weight of this request (default 1)", "W", convert=integer_at_least(1, CAPACITY_MAX)),
        Option(
            "--priority",
            "requests with a larger priority are served first, then older ones (default 0)",
            "P",
            convert=integer_at_least(-PRIORITY_MAX, PRIORITY_MAX),
        ),
        *SHARE.options,
        Option("--queue", "print the holders and the waiting requests"),
        Option(
            "--resize",
            "change the capacity; cannot be combined with a command",
            "N",
            convert=integer_at_least(1, CAPACITY_MAX),
        ),
    ),
    examples=(
        ("raftkv semaphore gpu --capacity 8 --weight 2 -- python train.py", "two of eight GPUs"),
        ("raftkv semaphore gpu --queue", "the holders and the waiting requests"),
        ("raftkv semaphore gpu --resize 16", "change the capacity to 16"),
    ),
    writes=True,
    takes_command=True,
)
