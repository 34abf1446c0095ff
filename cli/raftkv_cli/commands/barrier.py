"""`raftkv barrier close|open|wait|meet NAME`: a barrier that blocks scripts, and a double barrier at which several wait
for each other.
"""

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.errors import NotHeld
from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, perform, print_ok
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.held_command import GRACE_SECONDS, run_while_held
from raftkv_cli.output import write_json, write_line
from raftkv_cli.spec import (
    Argument,
    Call,
    Option,
    UsageError,
    Verb,
    integer_at_least,
    waiting_seconds,
)
from raftkv_cli.waiting import CONFLICT, VERBOSE, acquire_patiently

if TYPE_CHECKING:
    from raftkv import Client


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def close(call: Call) -> int:
    with open_client(call.settings) as client:
        client.barrier(key_bytes(call.arguments["NAME"], "NAME")).close()
    return print_ok(call)


def open_(call: Call) -> int:
    with open_client(call.settings) as client:
        was_closed = client.barrier(key_bytes(call.arguments["NAME"], "NAME")).open()
    if call.output == "json":
        write_json({"ok": True, "was_closed": was_closed})
    else:
        write_line("OK" if was_closed else "it was open")
    return exit_codes.OK


def wait(call: Call) -> int:
    with open_client(call.settings) as client:
        client.barrier(key_bytes(call.arguments["NAME"], "NAME")).wait(call.options.get("--wait"))
    return exit_codes.OK


def meet(call: Call) -> int:
    try:
        count = integer_at_least(1)(call.arguments["VALUE"])
    except ValueError as error:
        raise UsageError(f"COUNT {call.arguments['VALUE']!r} {error}") from None
    with open_client(call.settings) as client:
        name = key_bytes(call.arguments["NAME"], "NAME")
        point = client.double_barrier(name, count)
        code = exit_codes.OK
        try:
            acquire_patiently(call, "barrier", client, name, point.enter, lambda: describe(client, name, count))
            if call.rest:
                code = run_while_held(call.rest, {}, point.lost, GRACE_SECONDS, is_valid=lambda: point.valid_for > 0)
        finally:
            with suppress(NotHeld):  # not all participants arrived, so it was not entered
                point.leave(call.options.get("--wait"))
    return code


def describe(client: "Client", name: bytes, count: int) -> str:
    """How many participants are missing."""
    return f"waiting at barrier {os.fsdecode(name)}: {client.count(name + b'/m/')} of {count} have arrived"


ACTIONS = {
    "close": Action(close, ("NAME",)),
    "open": Action(open_, ("NAME",)),
    "wait": Action(wait, ("NAME",), options=("--wait", CONFLICT.name)),
    "meet": Action(meet, ("NAME", "COUNT"), options=("--wait", CONFLICT.name, "--verbose"), command=True),
}

VERB = Verb(
    description=(
        "close NAME closes a barrier, open NAME opens it, wait NAME waits until it is open (exit code 4 if it is still closed after --wait). "
        "meet NAME COUNT waits until COUNT participants have arrived, runs COMMAND if there is one, and waits until all participants have finished."
    ),
    run=run,
    arguments=(
        Argument("ACTION", "close, open, wait or meet"),
        Argument("NAME", "name of the barrier", required=False),
        Argument("VALUE", "meet: number of participants", required=False),
    ),
    options=(
        Option(
            "--wait",
            "wait, meet: maximum time to wait (0: not at all; default: no limit)",
            "SECONDS",
            convert=waiting_seconds,
        ),
        CONFLICT,
        VERBOSE,
    ),
    examples=(
        ("raftkv barrier close maintenance", "scripts that wait for it are blocked"),
        ("raftkv barrier wait maintenance && ./start", "start as soon as it is open"),
        ("raftkv barrier meet start 4 -- ./worker", "four workers start together"),
    ),
    writes=True,
    takes_command=True,
)
