"""`raftkv compact REVISION`: deletes history older than a revision."""

from raftkv_cli.call import Call, one_row
from raftkv_cli.spec import Argument, UsageError, Verb, integer_at_least


def run(call: Call) -> None:
    try:
        revision = integer_at_least(1)(call.arguments["REVISION"])
    except ValueError as error:
        raise UsageError(f"REVISION {call.arguments['REVISION']} {error}") from None
    reached = call.client.compact(revision)
    result = {"compacted": revision, "revision": reached}
    call.show(result, str(reached), table=one_row(result))


VERB = Verb(
    description=(
        "Prints the current revision. Reads and watches at REVISION and later still work. "
        "The cluster compacts automatically by age and by\n"
        "number of revisions; use this command to free space earlier."
    ),
    run=run,
    arguments=(Argument("REVISION", "the oldest revision to keep"),),
    examples=(("raftkv compact 120000", "keeps revision 120000 and later ones"),),
    writes=True,
)
