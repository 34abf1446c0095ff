"""`--break TOKEN` of `raftkv lock`, `semaphore` and `elect`: takes it from a holder that hangs.

A token names one hold, and no later one. A lease does not: a client uses the same lease for one lock after the other.
"""

from raftkv.client.recipes.base.key_queue import is_entry
from raftkv.client.sansio.txn import CreateRevision, Delete
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.output import is_interactive, readable, write_message
from raftkv_cli.spec import Option, UsageError, integer_at_least

BREAK = Option(
    "--break",
    "take it from the holder with this fencing token; exit code 3 if that hold has ended",
    "TOKEN",
    convert=integer_at_least(1, 2**63 - 1),
)
PLACES = b"", b"h/", b"m/"
"""Where the holders of locks and elections, of semaphores, and of double barriers have their keys, below NAME/."""


def break_hold(call: Call) -> int:
    """Deletes the key whose create revision is the token. Returns the exit code."""
    if call.rest:
        raise UsageError("--break cannot be combined with a command")
    name, token = call.key("NAME"), call.number(BREAK.name)
    prefix = name + b"/"
    for entry in call.client.range(prefix=prefix, keys_only=True).kvs:
        if entry.create_revision == token and any(is_entry(entry, prefix + place) for place in PLACES):
            # The holder may have released it since the read, and etcd's clients use the same key again.
            deletion = call.client.txn().if_(CreateRevision(entry.key) == token).then(Delete(entry.key))
            if deletion.commit().succeeded:
                call.show_ok()
                return exit_codes.OK
    write_message(call.verb, f"nobody holds {readable(name)} with token {token}: nothing was changed")
    return exit_codes.NOT_FOUND


def advise_break(call: Call, tokens: list[int]) -> None:
    """Below a table of the holders with these tokens. Only for people: scripts read that table."""
    if tokens and call.output != "json" and is_interactive():
        import shlex

        token = str(tokens[0]) if len(tokens) == 1 else "TOKEN"
        line = shlex.join(["raftkv", call.verb, call.arguments["NAME"], BREAK.name, token])
        write_message("", f"if a holder hangs, `{line}` takes it away")
