"""`raftkv watch KEY`: prints changes until Ctrl-C."""

import os
from typing import TYPE_CHECKING, Any

from raftkv_cli import exit_codes
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.output import readable, shortened, write_bytes, write_json, write_line
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import Argument, Call, Option, UsageError, Verb, integer_at_least, one_of

if TYPE_CHECKING:
    from raftkv.client.watch_state import Event, WatchBatch


def run(call: Call) -> int:
    prefix = call.flag("--prefix")
    if prefix and "--range-end" in call.options:
        raise UsageError("--prefix and --range-end exclude each other")
    text = call.arguments["KEY"]
    key = os.fsencode(text) if prefix else key_bytes(text)
    range_end = key_bytes(call.text("--range-end"), "--range-end") if "--range-end" in call.options else None
    left = call.number("--limit")
    with (
        while_output_is_read(),
        open_client(call.settings) as client,
        client.watch(
            None if prefix else key,
            range_end,
            prefix=key if prefix else None,
            start_revision=call.number("--rev"),
            prev_kv=call.flag("--prev-kv"),
            only=call.options.get("--only"),
            progress=call.flag("--progress"),
        ) as watch,
    ):
        for batch in watch.batches():
            left = show(batch, call.output, left)
            if left < 0:
                break
    return exit_codes.OK


def show(batch: "WatchBatch", output: str, left: int) -> int:
    """Prints the events of one revision.

    Returns how many more --limit allows: 0 if there is no limit, -1 if it is reached.
    """
    if not batch.events:
        show_progress(batch.revision, output)
    for event in batch.events:
        show_event(event, output)
        if left == 1:
            return -1
        left = max(left - 1, 0)
    return left


def show_event(event: "Event", output: str) -> None:
    if output == "json":
        write_json(event_document(event))
    elif output == "table":
        value = shortened(readable(event.value)) if event.type == "put" else ""
        write_line(f"{event.revision:>10}  {event.type:<6}  {readable(event.key)}  {value}".rstrip())
    elif event.type == "put":
        write_bytes(b"PUT\n%b\n%b\n" % (event.key, event.value))
    else:
        write_bytes(b"DELETE\n%b\n" % event.key)


def event_document(event: "Event") -> dict[str, Any]:
    """Returns the JSON of one event: its type, then the fields of `get`.

    A deletion has only the key and its revision.
    """
    from raftkv_cli.keyvalues import kv_document
    from raftkv_cli.output import named_bytes

    document: dict[str, Any] = {"type": event.type}
    if event.type == "put":
        document.update(kv_document(event.kv))
    else:
        document.update(**named_bytes("key", event.key), mod_revision=event.revision)
    if event.prev_kv is not None:
        document["prev"] = kv_document(event.prev_kv)
    return document


def show_progress(revision: int, output: str) -> None:
    if output == "json":
        write_json({"type": "progress", "revision": revision})
    elif output == "table":
        write_line(f"{revision:>10}  progress")
    else:
        write_bytes(b"PROGRESS\n%d\n" % revision)


VERB = Verb(
    description=(
        "For each change it prints PUT, the key and the value, or DELETE and the key, each on its own line, until Ctrl-C. If a member or the\n"
        "leader fails, the watch continues on another member and still prints every change exactly once. Exit code 1: changes that it has not\n"
        "printed yet were compacted."
    ),
    run=run,
    arguments=(Argument("KEY", "the key, the prefix, or the first key of a range"),),
    options=(
        Option("--prefix", "all keys that start with KEY; an empty KEY means all"),
        Option("--range-end", "all keys from KEY up to, but not including, END", "END"),
        Option(
            "--rev", "start at this revision, also in the past (default: now)", "REVISION", convert=integer_at_least(1)
        ),
        Option("--prev-kv", "with -o json: include the previous value"),
        Option("--only", "print only changes of this type: put or delete", "TYPE", convert=one_of("put", "delete")),
        Option(
            "--progress", "while there are no changes, regularly print the revision up to which the output is complete"
        ),
        Option("--limit", "exit after this number of changes", "N", convert=integer_at_least(1)),
    ),
    examples=(
        ("raftkv watch job/7/state", "one key, from now on"),
        (
            "raftkv watch job/ --prefix --rev 120 -o json",
            "all changes below job/ since revision 120, one JSON object per line",
        ),
        ("raftkv watch deploy/ready --limit 1 && ./start", "wait for the next change"),
    ),
)
