"""`--break TOKEN` of `raftkv lock`, `semaphore` and `elect`: takes the lock away from a holder that hangs.

The holder is named by its fencing token, which identifies a single acquisition. A lease id could also hit a later
acquisition, because a client reuses its lease for one lock after another.
"""

from contextlib import suppress

from raftkv.errors import PermissionDenied
from raftkv.wire.own_records import own_record
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.output import is_interactive, readable, write_message
from raftkv_cli.spec import Failed, Option, UsageError, integer_at_least

BREAK = Option(
    "--break",
    "take it from the holder with this fencing token; exit code 3 if it is no longer the holder",
    "TOKEN",
    convert=integer_at_least(1, 2**63 - 1),
)


def break_hold(call: Call) -> int:
    """Releases the acquisition that has this token, and returns the exit code.

    Every kind of recipe is tried, whatever the verb, because `raftkv lock --queue` lists all kinds. Raises Failed if
    the token is that of one of raftkv's own records.
    """
    if call.rest:
        raise UsageError("--break cannot be combined with a command")
    name, token = call.key("NAME"), call.number(BREAK.name)
    client = call.client
    for entry in (*client.lock(name).queue(), *client.lock(name + b"/m").queue()):
        if entry.token == token and (what := own_record_at(call, entry.key)):
            raise Failed(
                f"{readable(name)} is not a lock: token {token} belongs to {what}, and nothing was changed; "
                "stop that process instead, or use `raftkv job cancel` for a job"
            )
    # An election uses the same keys as a lock. So do the participants of a double barrier, below NAME/m/.
    kinds = client.lock(name), client.semaphore(name, 1), client.lock(name + b"/m")
    if any(kind.break_hold(token) for kind in kinds):
        call.show_ok()
        return exit_codes.OK
    write_message(call.verb, f"nobody holds {readable(name)} with token {token}: nothing was changed")
    return exit_codes.NOT_FOUND


def own_record_at(call: Call, key: bytes) -> str:
    """Says which of raftkv's own records an entry of a lock's queue really is, or returns "" if it is none."""
    if record := own_record(key):
        with suppress(PermissionDenied):  # A user with rights on one lock's name alone has a lock there.
            if not record.evidence or call.client.get_kv(record.evidence) is not None:
                return record.what
    return ""


def advise_break(call: Call, tokens: list[int]) -> None:
    """Prints a hint about --break below a table of holders. Only on a terminal, because scripts parse the table."""
    if tokens and call.output != "json" and is_interactive():
        import shlex

        token = str(tokens[0]) if len(tokens) == 1 else "TOKEN"
        line = shlex.join(["raftkv", call.verb, call.arguments["NAME"], BREAK.name, token])
        write_message("", f"if a holder hangs, `{line}` forces a release")
