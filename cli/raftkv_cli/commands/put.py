"""`raftkv put KEY VALUE`: writes a key."""

import os

from raftkv_cli.call import Call, one_row
from raftkv_cli.holds.guards import GUARD, writer
from raftkv_cli.input import read_bytes
from raftkv_cli.spec import Argument, Option, Verb, parse_lease


def run(call: Call) -> None:
    key, text = call.key(), call.arguments["VALUE"]
    value = read_bytes() if text == "-" else os.fsencode(text)
    revision = writer(call).put(key, value, lease=call.number("--lease")).revision
    call.show({"revision": revision}, "OK", table=one_row({"result": "OK", "revision": revision}))


VERB = Verb(
    description=(
        "Prints OK when the write is durable on a majority of the members. If VALUE is `-`, "
        "the value is read from standard input unchanged."
    ),
    run=run,
    arguments=(Argument("KEY", "the key"), Argument("VALUE", "the value, or - for standard input")),
    options=(
        Option(
            "--lease", "attach the key to this lease: the key is deleted when the lease ends", "ID", convert=parse_lease
        ),
        GUARD,
    ),
    examples=(
        ("raftkv put job/7/state running", "a text"),
        ("raftkv put job/7/config - < config.yaml", "the content of a file"),
        ("printf - | raftkv put dash -", "the value `-`"),
        ("raftkv put -- --odd-key --odd-value", "a key and a value that start with a dash"),
    ),
    writes=True,
)
