"""`raftkv put KEY VALUE`: writes a key."""

import os

from raftkv.client.blocking.key_writes import revision_is
from raftkv_cli.call import Call, one_row
from raftkv_cli.converters import age
from raftkv_cli.holds.guards import GUARD, IF_REVISION, condition_failed, writer
from raftkv_cli.input import read_bytes
from raftkv_cli.spec import Argument, Option, Verb, parse_lease


def run(call: Call) -> None:
    key, text = call.key(), call.arguments["VALUE"]
    call.at_most_one("--ttl", "--lease")
    condition = call.at_most_one("--if-absent", IF_REVISION.name)
    ttl, lease = call.options.get("--ttl"), call.number("--lease")
    value = read_bytes() if text == "-" else os.fsencode(text)
    if condition:
        wanted = call.number(IF_REVISION.name, 0)
        written = writer(call)._put_key(key, value, [revision_is(key, wanted)], ttl=ttl, lease=lease)
        if not written.succeeded:
            raise condition_failed(key, wanted, written.found_revision)
        revision = written.revision
    else:
        revision = writer(call).put(key, value, lease=lease, ttl=ttl).revision
    call.show({"revision": revision}, "OK", table=one_row({"result": "OK", "revision": revision}))


VERB = Verb(
    description=(
        "Prints OK when the write is durable on a majority of the members. If VALUE is `-`, "
        "the value is read from standard input unchanged. If a condition fails, nothing is written, and the exit code "
        "is 1."
    ),
    run=run,
    arguments=(Argument("KEY", "the key"), Argument("VALUE", "the value, or - for standard input")),
    options=(
        Option(
            "--ttl",
            "delete the key after this time, such as 30s, 5m or 7d, or later if the leader changes "
            "(default: never, even if it had a TTL)",
            "DURATION",
            convert=age,
        ),
        Option("--if-absent", "only if the key does not exist"),
        IF_REVISION,
        Option(
            "--lease", "attach the key to this lease, whose expiry or revocation deletes it", "ID", convert=parse_lease
        ),
        GUARD,
    ),
    examples=(
        ("raftkv put job/7/state running", "a text"),
        ("raftkv put job/7/config - < config.yaml", "the content of a file"),
        ("raftkv put session/7 alive --ttl 30s", "a key that expires"),
        ("raftkv put owner worker-7 --if-absent", "only the first writer succeeds"),
        ("raftkv get count -o json | jq -r '.value, .mod_revision'", "read a value with its revision, such as 41"),
        ("raftkv put count 8 --if-revision 41", "compare and set: only if nobody has written it since"),
        ("printf - | raftkv put dash -", "the value `-`"),
        ("raftkv put -- --odd-key --odd-value", "a key and a value that start with a dash"),
    ),
    writes=True,
)
