"""`raftkv rendezvous list|show|close`: the runs of training jobs, who takes part, who is missing, and how to end one."""

import getpass
import os
import socket
from typing import TYPE_CHECKING

from raftkv.errors import KeyNotFound
from raftkv_cli import exit_codes
from raftkv_cli.actions import Action, perform, print_ok
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.output import at_once, readable, write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, integer_at_least

if TYPE_CHECKING:
    from raftkv.recipes.rendezvous_runs import RendezvousRun


def run(call: Call) -> int:
    return perform(call, ACTIONS)


def run_id(call: Call) -> str:
    return text_of(call.arguments["NAME"], "RUN")


def text_of(argument: str, name: str) -> str:
    """The argument, as programs write it. Raises UsageError."""
    try:
        return key_bytes(argument, name).decode()
    except UnicodeDecodeError:
        raise UsageError(f"{name} is not text in UTF-8") from None


def list_(call: Call) -> int:
    from raftkv.recipes.client_protocol import blocking
    from raftkv.recipes.client_protocol import run as run_recipe
    from raftkv.recipes.rendezvous_runs import list_runs

    prefix = text_of(call.arguments["NAME"], "PREFIX") if "NAME" in call.arguments else ""
    after = text_of(call.text("--after"), "--after") if "--after" in call.options else ""
    with open_client(call.settings) as client:
        runs = run_recipe(list_runs(blocking(client), prefix, limit=call.number("--limit"), after=after))
    if call.output == "json":
        write_json([document(one) for one in runs])
        return exit_codes.OK
    write_table(
        ("run", "kind", "round", "state", "present", "size", "missing"),
        [
            (
                printable(one.run),
                one.kind,
                one.round,
                one.state,
                *((present(one), size(one)) if one.size_max else ("", "")),
                missing(one),
            )
            for one in runs
        ],
    )
    return exit_codes.OK


@at_once()
def show(call: Call) -> int:
    from raftkv.recipes.client_protocol import blocking
    from raftkv.recipes.client_protocol import run as run_recipe
    from raftkv.recipes.rendezvous_runs import show_run

    name = run_id(call)
    with open_client(call.settings) as client:
        runs = run_recipe(show_run(blocking(client), name))
    if not runs:
        raise not_found(name)
    if call.output == "json":
        write_json([document(one) for one in runs])
        return exit_codes.OK
    for one in runs:
        write_line(f"{printable(one.run)}, {one.kind}, round {one.round}: {one.state}")
        if one.cause:
            write_line(f"cause: {printable(one.cause)}")
        if not one.size_max:
            write_line(f"keys: {one.keys}")
            continue
        write_line(f"size: {size(one)}")
        write_table(
            ("rank", "name", "state"),
            [("" if who.rank is None else who.rank, printable(who.name), who.state) for who in one.participants],
        )
    return exit_codes.OK


def close(call: Call) -> int:
    from raftkv.recipes.client_protocol import blocking
    from raftkv.recipes.client_protocol import run as run_recipe
    from raftkv.recipes.rendezvous_runs import close_run

    name = run_id(call)
    reason = f"closed by {operator()}"
    if "--reason" in call.options:
        reason += f": {readable(os.fsencode(call.text('--reason')))}"
    with open_client(call.settings) as client:
        if not run_recipe(close_run(blocking(client), name, reason)):
            raise not_found(name)
    return print_ok(call)


def operator() -> str:
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = str(os.getuid())  # a container without this user's name
    return f"{user} on {socket.gethostname()}"


def not_found(name: str) -> KeyNotFound:
    return KeyNotFound(f"there is no run {name!r}")


def printable(text: str) -> str:
    return readable(text.encode())


def present(one: "RendezvousRun") -> int:
    return sum(who.state in ("present", "waiting") for who in one.participants)


def size(one: "RendezvousRun") -> str:
    return str(one.size_max) if one.size_min == one.size_max else f"{one.size_min} to {one.size_max}"


def missing(one: "RendezvousRun") -> str:
    """The names of those that are missing, or their ranks, or their number."""
    names = [printable(who.name) or ("" if who.rank is None else f"rank {who.rank}") for who in one.missing]
    unknown = names.count("")
    return ", ".join([name for name in names if name] + ([f"{unknown} more"] if unknown else []))


def document(one: "RendezvousRun") -> dict[str, object]:
    return {**one._asdict(), "participants": [who._asdict() for who in one.participants]}


ACTIONS = {
    "list": Action(list_, (), ("PREFIX",), options=("--limit", "--after")),
    "show": Action(show, ("RUN",)),
    "close": Action(close, ("RUN",), options=("--reason",)),
}

VERB = Verb(
    description=(
        "The runs of torchrun's backend, of torch-lighthouse, of the init method raftkv://, and of kv.rendezvous or torch-proxy (kind `store`, with unknown participants). "
        "list prints them, with PREFIX only those whose ids start with it. show prints who takes part, who is missing, and why the round began. "
        "close ends a run: the agents of torchrun stop their workers and log the reason with the user and the host; others get lock_lost with it, "
        "from a write at once, from a wait within the run's ttl. "
        "A run is waiting for participants, running or open (a store), ended, closed by close, or gone: its lease was not renewed for half of its "
        "ttl, and its keys are deleted soon. Exit code 3: no such run."
    ),
    run=run,
    arguments=(
        Argument("ACTION", "list, show or close"),
        Argument("NAME", "the id of the run; list: what the ids start with", required=False),
    ),
    options=(
        Option("--limit", "list: maximum number of runs (default: all)", "N", convert=integer_at_least(1)),
        Option("--after", "list: only runs whose ids follow this one, for the next page", "RUN"),
        Option("--reason", "close: text for the logs of the participants", "TEXT"),
    ),
    examples=(
        ("raftkv rendezvous list", "all runs, and who is missing"),
        ("raftkv rendezvous show run-7", "the nodes of one job by rank"),
        ("raftkv rendezvous close run-7 --reason 'host b is down'", "ends the job on all nodes"),
    ),
    writes=True,
)
