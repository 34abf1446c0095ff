"""`raftkv watch KEY`: prints changes until Ctrl-C."""

import os
from typing import Any

from raftkv.client.sansio.watch_state import Event
from raftkv_cli.call import Call
from raftkv_cli.output import (
    kv_document,
    named_bytes,
    readable,
    shortened,
    write_bytes,
    write_json,
    write_line,
    write_message,
)
from raftkv_cli.signals import while_output_is_read
from raftkv_cli.spec import Argument, OneOf, Option, Verb, integer_at_least


def run(call: Call) -> None:
    prefix = call.at_most_one("--prefix", "--range-end") == "--prefix"
    key = os.fsencode(call.arguments["KEY"]) if prefix else call.key()
    range_end = call.key("--range-end") if "--range-end" in call.options else None
    if call.flag("--prev-kv") and call.output != "json":
        write_message(
            "watch", "warning: --prev-kv has no effect in this format: add -o json to see the previous values"
        )
    printed = 0
    with (
        while_output_is_read(),
        call.client.watch(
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
            if not batch.events:
                show_progress(batch.revision, call.output)
            for event in batch.events:
                show_event(event, call.output)
                printed += 1
                if printed == call.number("--limit"):
                    return


def show_event(event: Event, output: str) -> None:
    if output == "json":
        write_json(event_document(event))
    elif output == "table":
        value = shortened(readable(event.value)) if event.type == "put" else ""
        write_line(f"{event.revision:>10}  {event.type:<6}  {readable(event.key)}  {value}".rstrip())
    elif event.type == "put":
        write_bytes(b"PUT\n%b\n%b\n" % (event.key, event.value))
    else:
        write_bytes(b"DELETE\n%b\n" % event.key)


def event_document(event: Event) -> dict[str, Any]:
    """Returns the JSON of one event: its type, then the fields of `get`.

    A deletion has only the key and its revision.
    """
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
        "For each change it prints PUT, the key and the value, or DELETE and the key, each on its own line, "
        "until Ctrl-C. If a member or the\n"
        "leader fails, the watch continues on another member and still prints every change exactly once. Exit code 1: "
        "changes that it has not\n"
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
        Option("--only", "print only changes of this type: put or delete", "TYPE", convert=OneOf("put", "delete")),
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
