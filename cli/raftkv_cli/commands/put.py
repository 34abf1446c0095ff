"""`raftkv put KEY VALUE`: writes a key."""

import os

from raftkv.api.blocking.key_writes import put_key, revision_is
from raftkv.errors import KeyNotFound
from raftkv_cli import exit_codes
from raftkv_cli.call import Call, one_row
from raftkv_cli.converters import age
from raftkv_cli.holds.guards import CONFLICT_EXIT_CODE, GUARD, IF_REVISION, report_conflict, wanted_revision_of, writer
from raftkv_cli.input import read_bytes
from raftkv_cli.output import readable
from raftkv_cli.spec import Argument, Option, UsageError, Verb, parse_lease


def run(call: Call) -> int:
    key, wanted = call.key(), wanted_revision_of(call)
    call.at_most_one("--ttl", "--lease")
    call.at_most_one("--keep-value", "--if-absent")
    ttl, lease, value = call.options.get("--ttl"), call.number("--lease"), value_of(call)
    if wanted is None and value is not None:
        revision = writer(call).put(key, value, lease=lease, ttl=ttl).revision
    else:
        conditions = [] if wanted is None else [revision_is(key, wanted)]
        written = put_key(writer(call)._submit_within(None), key, value, conditions, ttl=ttl, lease=lease)
        if not written.succeeded:
            if wanted is None or wanted == written.found_revision:
                raise KeyNotFound(f"key {readable(key)} does not exist, so it has no value to keep")
            return report_conflict(call, key, wanted, written.found_revision)
        revision = written.revision
    document = {"revision": revision} if wanted is None else {"revision": revision, "succeeded": True}
    call.show(document, "OK", table=one_row({"result": "OK", "revision": revision}))
    return exit_codes.OK


def value_of(call: Call) -> bytes | None:
    """Returns the value to write, or None with --keep-value."""
    text = call.arguments.get("VALUE")
    if text is None:
        return None
    if call.flag("--keep-value"):
        raise UsageError("VALUE and --keep-value exclude each other")
    return read_bytes() if text == "-" else os.fsencode(text)


VERB = Verb(
    description=(
        "Prints OK when the write is durable on a majority of the members. If VALUE is `-`, "
        "the value is read from standard input unchanged. If a condition fails, nothing is written, and the exit code "
        "is 1."
    ),
    run=run,
    arguments=(
        Argument("KEY", "the key"),
        Argument(
            "VALUE", "the value, or - for standard input; leave it out with --keep-value", replaced_by="--keep-value"
        ),
    ),
    options=(
        Option(
            "--ttl",
            "delete the key after this time, such as 30s, 1h30m or 7d, or later if the leader changes "
            "(default: never, even if it had a TTL)",
            "DURATION",
            convert=age,
        ),
        Option("--keep-value", "in place of VALUE: change only the expiry or lease; exit code 3 if the key is missing"),
        Option("--if-absent", "only if the key does not exist"),
        IF_REVISION,
        CONFLICT_EXIT_CODE,
        Option(
            "--lease", "attach the key to this lease, whose expiry or revocation deletes it", "ID", convert=parse_lease
        ),
        GUARD,
    ),
    examples=(
        ("raftkv put job/7/state running", "a text"),
        ("raftkv put job/7/config - < config.yaml", "the content of a file"),
        ("raftkv put session/7 alive --ttl 30s", "a key that expires"),
        ("raftkv put session/7 --keep-value --ttl 1h", "it now expires in an hour"),
        ("raftkv put owner worker-7 --if-absent", "only the first writer succeeds"),
        ("raftkv get count -o json | jq -r '.value, .mod_revision'", "read a value with its revision, such as 41"),
        ("raftkv put count 8 --if-revision 41", "compare and set: only if nobody has written it since"),
        ("printf - | raftkv put dash -", "the value `-`"),
        ("raftkv put -- --odd-key --odd-value", "a key and a value that start with a dash"),
    ),
    writes=True,
)
