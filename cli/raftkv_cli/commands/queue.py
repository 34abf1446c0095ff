"""`raftkv queue put|claim|list|length|remove|failed|retry NAME`: a work queue for scripts.

`claim` runs a command with the next item.
"""

import os
import sys
from typing import TYPE_CHECKING

from raftkv.errors import LockLost
from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, perform
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.held_command import GRACE_SECONDS, data_variables, is_runnable, run_while_held
from raftkv_cli.input import read_bytes
from raftkv_cli.output import named_bytes, readable, write_bytes, write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Option, Verb, integer_at_least, positive_seconds, waiting_seconds
from raftkv_cli.waiting import CONFLICT, acquire_patiently

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.recipes.queue import Claim, Item, Queue

PRIORITY_MAX = 10**9


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def name_of(call: Call) -> bytes:
    return key_bytes(call.arguments["NAME"], "NAME")


def put(call: Call) -> int:
    text = call.arguments["VALUE"]
    value = read_bytes() if text == "-" else os.fsencode(text)
    with open_client(call.settings) as client:
        item = client.queue(name_of(call)).put(value, priority=call.number("--priority"))
    if call.output == "json":
        write_json({"id": item.decode()})
    else:
        write_line(item.decode())
    return exit_codes.OK


def claim(call: Call) -> int:
    if call.rest and (problem := is_runnable(call.rest)):
        return problem
    with open_client(call.settings) as client, open_queue(call, client) as queue:
        item = acquire_patiently(
            call,
            "queue",
            client,
            name_of(call),
            queue.claim,
            lambda: f"waiting for an item of {call.arguments['NAME']}",
        )
        if not call.rest:
            # Acknowledge before printing. Otherwise the claim could be lost in between, and two workers would get the item.
            item.ack()
            write_item(call, item)
            return exit_codes.OK
        with data_variables("RAFTKV_ITEM", item.value) as variables:
            environment = {
                **variables,
                "RAFTKV_ITEM_ID": item.id.decode(),
                "RAFTKV_ITEM_ATTEMPT": str(item.attempt),
                "RAFTKV_ITEM_TOKEN": str(item.token),
            }
            code = run_while_held(
                call.rest,
                environment,
                item.lost,
                call.seconds("--grace", GRACE_SECONDS),
                is_valid=lambda: item.valid_for > 0,
            )
        try:
            if code == exit_codes.OK:
                item.ack()
            else:
                item.nack()
        except LockLost:
            sys.stderr.write(
                "raftkv queue: lock_lost: the claim was lost: the item was removed, or returned to the queue\n"
            )
            return exit_codes.FAILED
    return code


def open_queue(call: Call, client: "Client") -> "Queue":
    return client.queue(name_of(call), ttl=call.seconds("--ttl", 10.0), attempts=call.number("--attempts"))


def write_item(call: Call, item: "Claim") -> None:
    if call.output == "json":
        write_json({"id": item.id.decode(), **named_bytes("value", item.value), "attempt": item.attempt})
    else:
        write_bytes(item.value + b"\n")


def list_(call: Call) -> int:
    with open_client(call.settings) as client:
        return write_items(call, client.queue(name_of(call)).items(), "waits")


def failed(call: Call) -> int:
    with open_client(call.settings) as client:
        return write_items(call, client.queue(name_of(call)).failed(), "failed")


def retry(call: Call) -> int:
    with open_client(call.settings) as client:
        found = client.queue(name_of(call)).retry(os.fsencode(call.arguments["VALUE"]))
    write_line("1" if found else "0")
    return exit_codes.OK if found else exit_codes.NOT_FOUND


def write_items(call: Call, items: "list[Item]", unclaimed: str) -> int:
    if call.output == "json":
        write_json(
            [
                {
                    "id": item.id.decode(),
                    **named_bytes("value", item.value),
                    "priority": item.priority,
                    "attempts": item.attempts,
                    "claimed": item.claimed,
                }
                for item in items
            ]
        )
        return exit_codes.OK
    rows = [
        (
            item.id.decode(),
            item.priority,
            item.attempts,
            "claimed" if item.claimed else unclaimed,
            readable(item.value),
        )
        for item in items
    ]
    write_table(("id", "priority", "attempts", "state", "value"), rows)
    return exit_codes.OK


def length(call: Call) -> int:
    with open_client(call.settings) as client:
        count = client.queue(name_of(call)).length()
    if call.output == "json":
        write_json({"length": count})
    else:
        write_line(str(count))
    return exit_codes.OK


def remove(call: Call) -> int:
    with open_client(call.settings) as client:
        removed = client.queue(name_of(call)).remove(os.fsencode(call.arguments["VALUE"]))
    write_line("1" if removed else "0")
    return exit_codes.OK if removed else exit_codes.NOT_FOUND


ACTIONS = {
    "put": Action(put, ("NAME", "VALUE"), options=("--priority",)),
    "claim": Action(
        claim, ("NAME",), options=("--wait", CONFLICT.name, "--ttl", "--grace", "--attempts"), command=True
    ),
    "list": Action(list_, ("NAME",)),
    "length": Action(length, ("NAME",)),
    "remove": Action(remove, ("NAME", "ID")),
    "failed": Action(failed, ("NAME",)),
    "retry": Action(retry, ("NAME", "ID")),
}

VERB = Verb(
    description=(
        "put NAME VALUE appends an item (- reads it from standard input) and prints its id. claim NAME claims the next item and runs COMMAND with "
        "RAFTKV_ITEM, RAFTKV_ITEM_FILE (the path of a file with the item, for items of more than 100,000 bytes), RAFTKV_ITEM_ID, RAFTKV_ITEM_ATTEMPT and "
        "RAFTKV_ITEM_TOKEN in its environment. If COMMAND exits with 0, the item is removed; otherwise, or if this process dies, the item returns to the "
        "queue. Without COMMAND the item is removed and printed. Exit code 4: no item within --wait."
    ),
    run=run,
    arguments=(
        Argument("ACTION", "put, claim, list, length, remove, failed or retry"),
        Argument("NAME", "name of the queue", required=False),
        Argument("VALUE", "put: the item; remove, retry: the id of the item", required=False),
    ),
    options=(
        Option(
            "--priority",
            "put: items with a larger priority are claimed first (default 0)",
            "NUMBER",
            convert=integer_at_least(-PRIORITY_MAX, PRIORITY_MAX),
        ),
        Option(
            "--wait",
            "claim: maximum time to wait (0: not at all; default: no limit)",
            "SECONDS",
            convert=waiting_seconds,
        ),
        CONFLICT,
        Option(
            "--ttl",
            "claim: time until the item returns to the queue if this process is killed (default 10)",
            "SECONDS",
            convert=positive_seconds,
        ),
        Option(
            "--attempts",
            "claim: put an item aside that was claimed so often without success (default: never)",
            "NUMBER",
            convert=integer_at_least(1, 10**6),
        ),
        Option(
            "--grace",
            "claim: when the claim is lost: time between SIGTERM and SIGKILL for COMMAND (default 5)",
            "SECONDS",
            convert=positive_seconds,
        ),
    ),
    examples=(
        ("raftkv queue put merges model-7 --priority 5", "prints the id of the item"),
        ("raftkv queue claim merges -- sh -c './merge.sh \"$RAFTKV_ITEM\"'", "processes the next item"),
    ),
    writes=True,
    takes_command=True,
)
