"""`raftkv rendezvous list|show|close`: lists training runs, shows who is present or missing, and closes a run."""

import getpass
import os
import socket

from raftkv.client.recipes.base.adapter import blocking, run
from raftkv.errors import KeyNotFound
from raftkv.rendezvous.model import TORCHFT, RendezvousRun
from raftkv.rendezvous.runs import close_run, list_runs, show_run
from raftkv_cli.call import Call
from raftkv_cli.output import at_once, readable, write_json, write_line, write_table
from raftkv_cli.spec import Action, Argument, Option, UsageError, Verb, integer_at_least


def text_of(call: Call, name: str) -> str:
    """Returns an argument or option decoded as UTF-8, or "" if it is not given. Raises UsageError."""
    try:
        return call.key(name).decode() if name in call.arguments or name in call.options else ""
    except UnicodeDecodeError:
        raise UsageError(f"{name} is not text in UTF-8") from None


def list_(call: Call) -> None:
    prefix, after = text_of(call, "PREFIX"), text_of(call, "--after")
    runs = run(list_runs(blocking(call.client), prefix, limit=call.number("--limit"), after=after))
    headings = ("run", "kind", "round", "state", "present", "size", "missing")
    call.show(map(document, runs), table=(headings, map(table_row, runs)))


def table_row(one: RendezvousRun) -> tuple[object, ...]:
    present = sum(who.state in ("present", "waiting") for who in one.participants)
    sizes = (present, size(one)) if one.size_max else ("", "")
    return one.run, one.kind, one.round, one.state, *sizes, missing(one)


@at_once()
def show(call: Call) -> None:
    name = text_of(call, "RUN")
    runs = run(show_run(blocking(call.client), name))
    if not runs:
        raise not_found(name)
    if call.output == "json":
        write_json([document(one) for one in runs])
        return
    for one in runs:
        write_line(f"{one.run}, {one.kind}, round {one.round}: {one.state}")
        if one.cause:
            write_line(f"cause: {one.cause}")
        if not one.size_max:
            if one.kind != TORCHFT:
                write_line(f"keys: {one.keys}")
            continue
        write_line(f"size: {size(one)}")
        rows = [("" if who.rank is None else who.rank, who.name, who.state) for who in one.participants]
        write_table(("rank", "name", "state"), rows)


def close(call: Call) -> None:
    name, reason = text_of(call, "RUN"), f"closed by {operator(call.user_name)}"
    if "--reason" in call.options:
        reason += f": {readable(os.fsencode(call.text('--reason')))}"
    if not run(close_run(blocking(call.client), name, reason)):
        raise not_found(name)
    call.show_ok()


def operator(cluster_user: str) -> str:
    """Returns "USER on HOST". USER is the name of the cluster login, or else that of the local account."""
    try:
        user = cluster_user or getpass.getuser()
    except (KeyError, OSError):
        user = str(os.getuid())  # the uid has no name, as is common in containers
    return f"{user} on {socket.gethostname()}"


def not_found(name: str) -> KeyNotFound:
    return KeyNotFound(f"there is no run {name!r}")


def size(one: RendezvousRun) -> str:
    return str(one.size_max) if one.size_min == one.size_max else f"{one.size_min} to {one.size_max}"


def missing(one: RendezvousRun) -> str:
    """Lists the missing participants by name, or else by rank. Participants with neither are only counted."""
    names = [who.name or ("" if who.rank is None else f"rank {who.rank}") for who in one.missing]
    unknown = names.count("")
    return ", ".join([name for name in names if name] + ([f"{unknown} more"] if unknown else []))


def document(one: RendezvousRun) -> dict[str, object]:
    return {**one._asdict(), "participants": [who._asdict() for who in one.participants]}


RUN = Argument("RUN", "id of the run")
ACTIONS = {
    "list": Action(
        list_,
        "list the runs that the user may read",
        (Argument("PREFIX", "what the ids start with", required=False),),
        (
            Option("--limit", "maximum number of runs (default: all)", "N", convert=integer_at_least(1)),
            Option("--after", "only runs whose ids follow this one, for the next page", "RUN"),
        ),
        "A run is waiting for participants, running or open (a store), ended, failed, closed by close, or gone: none "
        "of its participants responds any more, and its keys expire.",
        examples=(("raftkv rendezvous list", "all runs, and who is missing"),),
    ),
    "show": Action(
        show,
        "print who takes part, who is missing, and why the round began",
        (RUN,),
        description="With torchrun or torch-proxy, the cause also names the keys for which ranks have waited for "
        "10 s, and the missing ranks if those keys show them. Exit code 3: no such run.",
        examples=(("raftkv rendezvous show run-7", "the nodes of one job by rank"),),
    ),
    "close": Action(
        close,
        "stop a run",
        (RUN,),
        (Option("--reason", "text for the logs of the participants", "TEXT"),),
        "The agents of torchrun stop their workers, and log the reason with the user and the host. Others get "
        "lock_lost with it: from a write at once, from a wait within the run's ttl. Exit code 3: no such run.",
        examples=(("raftkv rendezvous close run-7 --reason 'host b is down'", "stops the job on all nodes"),),
    ),
}

VERB = Verb(
    description=(
        "Shows and closes the runs of torchrun's backend, of torch-lighthouse, of the init method raftkv://, and of "
        "kv.rendezvous or torch-proxy (kind `store`, with unknown participants)."
    ),
    actions=ACTIONS,
    writes=True,
)
