"""`raftkv put KEY VALUE`: writes a key."""

import os

from raftkv_cli import exit_codes
from raftkv_cli.connect import key_bytes, open_client
from raftkv_cli.guards import GUARD, writer
from raftkv_cli.input import read_bytes
from raftkv_cli.leaseid import parse_lease
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, Option, Verb


def run(call: Call) -> int:
    key = key_bytes(call.arguments["KEY"])
    text = call.arguments["VALUE"]
    value = read_bytes() if text == "-" else os.fsencode(text)
    with open_client(call.settings) as client:
        result = writer(call, client).put(key, value, lease=call.number("--lease"))
    if call.output == "json":
        write_json({"revision": result.revision})
    elif call.output == "table":
        write_table(("result", "revision"), [("OK", result.revision)])
    else:
        write_line("OK")
    return exit_codes.OK


VERB = Verb(
    description="Prints OK when the write is durable on a majority of the members. If VALUE is `-`, the value is read from standard input unchanged.",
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
