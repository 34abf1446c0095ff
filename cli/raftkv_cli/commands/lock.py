"""`raftkv lock NAME -- COMMAND...`: runs a command while holding a lock, and terminates it if the lock is lost.

Scripts rely on the exit codes: the command's own, 4 if the lock was not acquired, 1 if it was lost.
"""

from typing import Any, Sequence

from raftkv.errors import NotAcquired, RaftKVError
from raftkv.recipes.lock import Holder, Lock
from raftkv.recipes.queue_entry import process_name
from raftkv_cli import exit_codes
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.console import answers, queue_times
from raftkv_cli.held_command import TTL_SECONDS
from raftkv_cli.holding import Holding
from raftkv_cli.leaseid import lease_name
from raftkv_cli.output import clock, named_bytes, readable, write_json, write_table
from raftkv_cli.spec import Argument, Call, Failed, Option, UsageError, Verb

LOCK = Holding("lock", "RAFTKV_LOCK", "the lock", "the lock is released")


def run(call: Call) -> int:
    if call.flag("--queue") and call.rest:
        raise UsageError("--queue cannot be combined with a command")
    if call.flag("--queue") and "NAME" not in call.arguments:
        return show_all(call)
    if "NAME" not in call.arguments:
        raise UsageError("NAME is missing: name of the lock")
    name = key_bytes(call.arguments["NAME"], "NAME")
    if call.flag("--queue"):
        return show_queue(call, name)
    owner = process_name()
    with open_client(call.settings) as client:
        lock = client.lock(name, ttl=call.seconds("--ttl", TTL_SECONDS), shared=call.flag("--shared"), owner=owner)
        try:
            return LOCK.run(
                call,
                client,
                lock,
                f"lock {readable(name)}",
                lock.acquire,
                lock.release,
                lambda: describe(call, name, lock.queue(), owner.encode()),
            )
        except NotAcquired as error:
            raise NotAcquired(error.message + held_since(call, name, lock), details=error.details) from None


def describe(call: Call, name: bytes, line: Sequence[Holder], own: bytes) -> str:
    """Whom the waiter with this owner text waits for."""
    times = queue_times(call.settings, name, line)
    holders = [
        (readable(holder.owner) or f"lease {lease_name(holder.lease)}") + (f" since {clock(since)}" if since else "")
        for holder, since in zip(line, times, strict=True)
        if holder.holds
    ]
    before = next((place for place, holder in enumerate(line) if holder.owner == own), len(line)) - len(holders)
    others = f"; {before} more before this one" if before > 0 else ""
    return f"waiting for lock {readable(name)}, held by {', '.join(holders) or 'nobody'}{others}"


def held_since(call: Call, name: bytes, lock: Lock) -> str:
    """The end of a sentence that says who holds the lock; empty if no member knows the time."""
    try:
        line = lock.queue()
    except RaftKVError:
        return ""
    times = queue_times(call.settings, name, line)
    since = next((time for holder, time in zip(line, times, strict=True) if holder.holds), None)
    return f", since {clock(since)}" if since else ""


def show_queue(call: Call, name: bytes) -> int:
    with open_client(call.settings) as client:
        line = client.lock(name).queue()
    times = queue_times(call.settings, name, line)
    if call.output == "json":
        write_json([document(holder) | {"since": since} for holder, since in zip(line, times, strict=True)])
    else:
        rows = [
            (
                "held" if holder.holds else "waits",
                holder.token,
                lease_name(holder.lease),
                readable(holder.owner),
                clock(since) if since else "-",
            )
            for holder, since in zip(line, times, strict=True)
        ]
        write_table(("state", "token", "lease", "owner", "queued since"), rows)
    return exit_codes.OK


def show_all(call: Call) -> int:
    """What the console lists: all locks, semaphores, elections and double barriers that somebody holds or waits for."""
    found: list[dict[str, Any]] = []
    after: str | None = ""
    while after is not None:
        page = next(answers(call.settings, f"locks?limit=1000&after={after}"), None)
        if page is None:
            raise Failed("no member lists its locks: `raftkv status` says which ones answer")
        if page["complete"]:
            found, after = found + page["items"], page["next"]
    if call.output == "json":
        write_json(found)
        return exit_codes.OK
    found.sort(key=lambda lock: not lock["waiting"])  # those that somebody waits for come first
    rows = []
    for lock in found:
        since = min((holder["since"] for holder in lock["holders"] if holder["since"]), default=None)
        owners = ", ".join(holder["owner"] for holder in lock["holders"])
        rows.append((lock["name"], lock["kind"], owners or "-", clock(since) if since else "-", lock["waiting"]))
    write_table(("name", "kind", "held by", "since", "waiting"), rows)
    return exit_codes.OK


def document(holder: Holder) -> dict[str, object]:
    return {
        "state": "held" if holder.holds else "waits",
        "token": holder.token,
        "lease": lease_name(holder.lease),
        **named_bytes("key", holder.key),
        **named_bytes("owner", holder.owner),
    }


VERB = Verb(
    description=(
        "Acquires the lock NAME, runs COMMAND, releases the lock and returns COMMAND's exit code. Exit code 4: not acquired within --wait. Exit "
        "code 1: the lock was lost, and COMMAND was terminated. COMMAND gets RAFTKV_LOCK_NAME, RAFTKV_LOCK_KEY and RAFTKV_LOCK_TOKEN (the fencing "
        "token) in its environment. Without COMMAND it prints the token and holds the lock until Ctrl-C."
    ),
    run=run,
    arguments=(Argument("NAME", "name of the lock; only --queue can do without", required=False),),
    options=(
        *LOCK.options,
        Option("--shared", "acquire it as a reader: several readers can hold it, but never together with a writer"),
        Option("--queue", "print the holders of the lock and the waiting clients; without NAME, of all locks"),
    ),
    examples=(
        ("raftkv lock merge -- ./merge.sh model-7", "one merge at a time"),
        ("raftkv lock merge --wait 60 -- ./merge.sh", "exit code 4 if it is not acquired within a minute"),
        ("raftkv lock nightly --wait 0 -- ./nightly.sh", "from cron: not while the last run lasts"),
        ("raftkv lock merge --verbose -- ./merge.sh", "in a CI job: its log says who has the lock"),
        ("raftkv lock merge --queue", "the holders and the waiting clients"),
        ("raftkv lock --queue", "all locks, semaphores and elections that are in use"),
        ("raftkv lease revoke LEASE", "take the lock from a holder that hangs, with the lease that --queue prints"),
    ),
    writes=True,
    takes_command=True,
)
