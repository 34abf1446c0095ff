"""`raftkv semaphore NAME --capacity N -- COMMAND...`: runs a command while holding a share of a semaphore.

The exit codes are those of `raftkv lock`: the command's own, 4 if the semaphore was not acquired, 1 if it was lost.
"""

from raftkv.client.recipes.base.owners import process_name
from raftkv.locks.semaphore import Entry
from raftkv_cli.call import Call
from raftkv_cli.holds.breaking import advise_break, break_hold
from raftkv_cli.holds.holding import HoldingVerb, ttl_of
from raftkv_cli.output import lease_name, named_bytes, readable
from raftkv_cli.spec import Argument, Option, UsageError, Verb, integer_at_least

PRIORITY_MAX = 2**31 - 1
AMOUNT = integer_at_least(1, 2**31 - 1)
SHARE = HoldingVerb("RAFTKV_SEMAPHORE", "the semaphore", "the semaphore is released")


def run(call: Call) -> int | None:
    name = call.key("NAME")
    if option := call.at_most_one("--queue", "--resize", "--break"):
        if option == "--break":
            return break_hold(call)
        if call.rest:
            raise UsageError(f"{option} cannot be combined with a command")
        (show_queue if option == "--queue" else resize)(call, name)
        return None
    capacity, weight = call.number("--capacity"), call.number("--weight", 1)
    if not capacity:
        raise UsageError("--capacity is required: the total weight that can be held at a time")
    if weight > capacity:
        raise UsageError(f"--weight {weight} is more than --capacity {capacity}")
    priority, ttl = call.number("--priority"), ttl_of(call)
    semaphore = call.client.semaphore(name, capacity, weight=weight, priority=priority, ttl=ttl, owner=process_name())

    def describe() -> str:
        status = semaphore.status()
        owners = ", ".join(entry.owner for entry in status.held) or "nobody"
        return f"waiting for semaphore {call.arguments['NAME']}: {status.used} of {status.capacity} held by {owners}"

    return SHARE.run(call, semaphore, f"semaphore {readable(name)}", semaphore.acquire, semaphore.release, describe)


def resize(call: Call, name: bytes) -> None:
    capacity = call.number("--resize")
    call.client.semaphore(name, capacity).resize(capacity)
    call.show_ok()


def show_queue(call: Call, name: bytes) -> None:
    status = call.client.semaphore(name, 1).status()
    line = [("in", entry) for entry in status.held] + [("waits", entry) for entry in status.waiting]
    rows = [(state, entry.created, entry.weight, entry.priority, entry.owner) for state, entry in line]
    call.show(
        {"capacity": status.capacity, "used": status.used, "queue": [document(state, entry) for state, entry in line]},
        table=(("state", "token", "weight", "priority", "owner"), rows),
    )
    advise_break(call, [entry.created for entry in status.held])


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
        "Waits until --weight fits into the free capacity, runs COMMAND and returns its exit code. "
        "Requests are served in order: a small one does not overtake a large one. Exit code 4: "
        "not acquired within --wait. Exit code 1: the semaphore was lost, and COMMAND was terminated. "
        "COMMAND gets RAFTKV_SEMAPHORE_NAME, RAFTKV_SEMAPHORE_KEY and RAFTKV_SEMAPHORE_TOKEN in its environment. "
        "Without COMMAND it prints the token and holds the semaphore until Ctrl-C."
    ),
    run=run,
    arguments=(Argument("NAME", "name of the semaphore"),),
    options=(
        Option(
            "--capacity",
            "total weight that can be held at a time; must be the same for all users of the semaphore",
            "N",
            convert=AMOUNT,
        ),
        Option("--weight", "weight of this request (default 1)", "W", convert=AMOUNT),
        Option(
            "--priority",
            "requests with a larger priority are served first, then older ones (default 0)",
            "P",
            convert=integer_at_least(-PRIORITY_MAX, PRIORITY_MAX),
        ),
        *SHARE.options,
        Option("--queue", "print the holders and the waiting requests"),
        Option("--resize", "change the capacity; cannot be combined with a command", "N", convert=AMOUNT),
    ),
    examples=(
        ("raftkv semaphore gpu --capacity 8 --weight 2 -- python train.py", "two of eight GPUs"),
        ("raftkv semaphore gpu --queue", "the holders and the waiting requests"),
        ("raftkv semaphore gpu --break 41", "take the share of a holder that hangs, by the token that --queue prints"),
        ("raftkv semaphore gpu --resize 16", "change the capacity to 16"),
    ),
    writes=True,
    takes_command=True,
)
