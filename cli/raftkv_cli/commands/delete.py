"""`raftkv del KEY`: deletes one key, or a range with --prefix or --range-end."""

import os

from raftkv.api.blocking.key_writes import delete_key, revision_is
from raftkv.client.results import DeleteResult
from raftkv.wire.commands import prefix_range_end
from raftkv_cli import exit_codes
from raftkv_cli.call import Call, one_row
from raftkv_cli.connection.connect import OPEN_END
from raftkv_cli.holds.guards import CONFLICT_EXIT_CODE, GUARD, IF_REVISION, report_conflict, wanted_revision_of, writer
from raftkv_cli.spec import Argument, Option, UsageError, Verb

BATCH_KEYS = 1_000


def run(call: Call) -> int:
    prefix, from_key = call.flag("--prefix"), call.flag("--from-key")
    if prefix + from_key + ("--range-end" in call.options) > 1:
        raise UsageError("--prefix, --range-end and --from-key exclude each other")
    call.at_most_one(IF_REVISION.name, "--prefix", "--range-end", "--from-key")
    text = call.arguments["KEY"]
    if (prefix or from_key) and not text and not call.flag("--all"):
        raise UsageError("an empty KEY deletes every key; confirm with --all")
    key = os.fsencode(text) if prefix or from_key else call.key()
    range_end = b""
    if prefix or from_key:
        key, range_end = key or OPEN_END, prefix_range_end(key) if prefix else OPEN_END
    elif "--range-end" in call.options:
        range_end = call.key("--range-end")
    wanted = wanted_revision_of(call)
    if wanted is not None:
        outcome = delete_key(writer(call)._submit_within(None), key, [revision_is(key, wanted)])
        if not outcome.succeeded:
            return report_conflict(call, key, wanted, outcome.found_revision)
        result = DeleteResult(outcome.revision, outcome.deleted, [])
    elif call.flag("--atomic") or GUARD.name in call.options:
        result = writer(call).delete_range(key, range_end)
    else:
        result = call.client.delete_range(key, range_end, batch_keys=BATCH_KEYS)
    document = {"deleted": result.deleted, "revision": result.revision}
    call.show(
        document if wanted is None else {**document, "succeeded": True}, str(result.deleted), table=one_row(document)
    )
    return exit_codes.OK if result.deleted else exit_codes.NOT_FOUND


VERB = Verb(
    description="Prints the number of deleted keys. Exit code 3: none were deleted. Exit code 1: a condition failed."
    f" More than {BATCH_KEYS} keys are deleted in batches, unless --atomic or --guard is given.",
    run=run,
    arguments=(Argument("KEY", "the key, the prefix, or the first key of a range"),),
    options=(
        Option("--prefix", "all keys that start with KEY"),
        Option("--range-end", "all keys from KEY up to, but not including, END", "END"),
        Option("--from-key", "KEY and all keys after it"),
        Option("--all", "required with an empty KEY and --prefix or --from-key, which deletes every key"),
        Option("--atomic", f"delete more than {BATCH_KEYS} keys at one revision, too; all other writes wait meanwhile"),
        IF_REVISION,
        CONFLICT_EXIT_CODE,
        GUARD,
    ),
    examples=(
        ("raftkv del job/7/state", "one key"),
        ("raftkv del job/7/ --prefix", "all keys that start with job/7/"),
        ("raftkv del '' --prefix --all", "every key"),
    ),
    writes=True,
)
