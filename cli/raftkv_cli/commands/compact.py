"""`raftkv compact REVISION`: deletes history older than a revision."""

from raftkv_cli import exit_codes
from raftkv_cli.connect import open_client
from raftkv_cli.output import write_json, write_line, write_table
from raftkv_cli.spec import Argument, Call, UsageError, Verb, integer_at_least


def run(call: Call) -> int:
    try:
        revision = integer_at_least(1)(call.arguments["REVISION"])
    except ValueError as error:
        raise UsageError(f"REVISION {call.arguments['REVISION']} {error}") from None
    with open_client(call.settings) as client:
        reached = client.compact(revision)
    if call.output == "json":
        write_json({"compacted": revision, "revision": reached})
    elif call.output == "table":
        write_table(("compacted", "revision"), [(revision, reached)])
    else:
        write_line(str(reached))
    return exit_codes.OK


VERB = Verb(
    description=(
        "Prints the current revision. Reads and watches at REVISION and later still work. The cluster compacts automatically by age and by\n"
        "number of revisions; use this command to free space earlier."
    ),
    run=run,
    arguments=(Argument("REVISION", "the oldest revision to keep"),),
    examples=(("raftkv compact 120000", "keeps revision 120000 and later ones"),),
    writes=True,
)
