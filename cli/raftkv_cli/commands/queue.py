"""`raftkv queue put|claim|list|length|remove|failed|retry NAME`: a work queue for scripts.

`claim` runs a command with the next item.
"""

import os

from raftkv.api.blocking.queue import Claim, Queue
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.recipes.queue import Item
from raftkv.client.sansio.outcome import CallOutcome
from raftkv.errors import LockLost, RaftKVError
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.holds.holding import (
    EXPIRY_OPTIONS,
    check_expiry_options,
    grace_option,
    leftovers_option,
    lost_in_outage,
    run_command,
    say_given_back,
    say_if_stopped_by_loss,
    ttl_of,
    ttl_option,
)
from raftkv_cli.holds.waiting import CONFLICT, WAIT, wait_to_acquire
from raftkv_cli.input import read_bytes
from raftkv_cli.output import named_bytes, readable, write_line
from raftkv_cli.spec import Action, Argument, Failed, Option, Verb, integer_at_least
from raftkv_cli.stop_signals import StopSignals
from raftkv_cli.supervision.exit_cause import Work
from raftkv_cli.supervision.held_command import check_runnable, data_variables

PRIORITY_MAX = 10**9


def queue_of(call: Call) -> Queue:
    name, ttl = call.key("NAME"), ttl_of(call)
    return call.client.queue(name, ttl=ttl, attempts=call.number("--attempts"))


def put(call: Call) -> None:
    text = call.arguments["VALUE"]
    value = read_bytes() if text == "-" else os.fsencode(text)
    item_id = queue_of(call).put(value, priority=call.number("--priority")).decode()
    call.show({"id": item_id}, item_id)


def claim(call: Call) -> int:
    check_expiry_options(call)
    if call.rest and (problem := check_runnable(call.rest)):
        return problem
    name = call.arguments["NAME"]
    with StopSignals(call.verb) as signals, queue_of(call) as queue:
        item = wait_to_acquire(call, os.fsencode(name), queue.claim, lambda: f"waiting for an item of {name}")
        if not call.rest:
            # Acknowledge before printing. Otherwise the claim could be lost between the two steps, and two workers
            # would get the item.
            with CallOutcome("it returns to the queue unless it was acknowledged") as acknowledging:
                acknowledging.on_changed(f"item {item.id.decode()} was claimed")
                item.ack()
            call.show(document(item, attempt=item.attempt), item.value + b"\n")
            return exit_codes.OK
        with data_variables("RAFTKV_ITEM", item.value) as variables:
            environment = {
                **variables,
                "RAFTKV_ITEM_ID": item.id.decode(),
                "RAFTKV_ITEM_ATTEMPT": str(item.attempt),
                "RAFTKV_ITEM_TOKEN": str(item.token),
            }
            outcome = run_command(call, item, environment, signals, work=Work())
        try:
            if outcome.code == exit_codes.OK and not outcome.stopped_by:
                item.ack()
            else:  # an item has one way back to its queue
                item.nack()
                say_given_back(call, "the item", outcome)
        except LockLost:
            raise Failed("lock_lost: the claim was lost: the item was removed, or returned to the queue") from None
        except RaftKVError as error:
            if not is_temporary(error):
                raise
            raise lost_in_outage("the item", outcome, error) from None
    say_if_stopped_by_loss(call, "the claim", outcome)
    return outcome.code


def document(item: Item | Claim, **more: object) -> dict[str, object]:
    return {"id": item.id.decode(), **named_bytes("value", item.value), **more}


def list_(call: Call) -> None:
    show_items(call, queue_of(call).items(), "waits")


def failed(call: Call) -> None:
    show_items(call, queue_of(call).failed(), "failed")


def show_items(call: Call, items: list[Item], unclaimed: str) -> None:
    """Prints the items. `unclaimed` is the state that the table shows for an item that is not claimed."""
    documents = (document(item, priority=item.priority, attempts=item.attempts, claimed=item.claimed) for item in items)
    rows = (
        (item.id.decode(), item.priority, item.attempts, "claimed" if item.claimed else unclaimed, readable(item.value))
        for item in items
    )
    call.show(documents, table=(("id", "priority", "attempts", "state", "value"), rows))


def length(call: Call) -> None:
    count = queue_of(call).length()
    call.show({"length": count}, str(count))


def change(call: Call) -> int:
    """Runs the action `remove` or `retry`. Prints 1 if the item was found, otherwise 0."""
    found = getattr(queue_of(call), call.arguments["ACTION"])(os.fsencode(call.arguments["ID"]))
    write_line("1" if found else "0")
    return exit_codes.OK if found else exit_codes.NOT_FOUND


NAME, ID = Argument("NAME", "name of the queue"), Argument("ID", "id of the item")
PRIORITY = Option(
    "--priority",
    "items with a larger priority are claimed first (default 0)",
    "NUMBER",
    convert=integer_at_least(-PRIORITY_MAX, PRIORITY_MAX),
)
ATTEMPTS = Option(
    "--attempts",
    "mark an item as failed after this many unsuccessful claims (default: never)",
    "NUMBER",
    convert=integer_at_least(1, 10**6),
)
TTL = ttl_option("the item returns to the queue if this process is killed")
ACTIONS = {
    "put": Action(
        put,
        "append an item, and print its id",
        (NAME, Argument("VALUE", "the item; - reads it from standard input")),
        (PRIORITY,),
        examples=(("raftkv queue put merges model-7 --priority 5", "comes before the items with a lower priority"),),
    ),
    "claim": Action(
        claim,
        "take the next item, and run a command with it",
        (NAME,),
        (WAIT, CONFLICT, TTL, grace_option("the claim is lost"), *EXPIRY_OPTIONS, leftovers_option("wait"), ATTEMPTS),
        "COMMAND has RAFTKV_ITEM, RAFTKV_ITEM_FILE (the path of a file with the item, for items of more than 100,000 "
        "bytes), RAFTKV_ITEM_ID, RAFTKV_ITEM_ATTEMPT and RAFTKV_ITEM_TOKEN in its environment. If COMMAND exits with "
        "0, the item is removed; otherwise, or if this process fails or is stopped by a signal, the item returns to "
        "the queue. Without COMMAND the item is removed and printed. Exit code 4: no item within --wait.",
        examples=(("raftkv queue claim merges -- sh -c './merge.sh \"$RAFTKV_ITEM\"'", "processes the next item"),),
        takes_command=True,
    ),
    "list": Action(
        list_, "list the items", (NAME,), examples=(("raftkv queue list merges", "those that wait or are claimed"),)
    ),
    "length": Action(
        length, "print the number of items", (NAME,), examples=(("raftkv queue length merges", "prints a number"),)
    ),
    "failed": Action(
        failed,
        "list the items that have used up their --attempts",
        (NAME,),
        examples=(("raftkv queue failed merges", "prints the ids that retry takes"),),
    ),
    "retry": Action(
        change,
        "return a failed item to the queue",
        (NAME, ID),
        description="Exit code 3: no such item.",
        examples=(('raftkv queue retry merges "$ID"', "prints 1"),),
    ),
    "remove": Action(
        change,
        "delete an item",
        (NAME, ID),
        description="A command that works on it is terminated. Exit code 3: no such item.",
        examples=(('raftkv queue remove merges "$ID"', "prints 1"),),
    ),
}

VERB = Verb(actions=ACTIONS, writes=True)
