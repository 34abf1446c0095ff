"""`raftkv import [FILE]`: writes the keys of an export.

It makes three passes: it reads and checks all lines, compares them with the cluster, and writes those that differ. Only
the last pass changes keys.
"""

import sys
from collections import Counter
from itertools import islice
from typing import Iterator

from raftkv.client.results import KeyValue
from raftkv.client.sansio.outcome import mark_partial, request_may_have_happened
from raftkv.common.printable import json_line
from raftkv.errors import InvalidRequest, PermissionDenied, RaftKVError
from raftkv.locks.result_history import KEY_PREFIX as HISTORY_PREFIX
from raftkv.locks.result_history import History
from raftkv.wire.protocol import IMPORT_CLIENT
from raftkv_cli.call import Call, one_row
from raftkv_cli.connection.connect import is_etcd, open_client
from raftkv_cli.input import source
from raftkv_cli.output import named_bytes, readable, shortened, write_bytes, write_message
from raftkv_cli.progress import ProgressLine
from raftkv_cli.spec import Argument, Failed, Option, UsageError, Verb, positive_seconds
from raftkv_cli.transfer.import_file import CHANGE, CREATE, SKIP, UNCHANGED, ImportFile, open_import_file
from raftkv_cli.transfer.import_target import Target
from raftkv_cli.transfer.key_lines import Record, internal_keys_note, keys_text

NOTHING_CHANGED = "nothing was changed"
HOW_TO_FINISH = "run the same import again to write the rest"
PRINTED_AT_ONCE = 1_000


def run(call: Call) -> None:
    name = call.arguments.get("FILE", "-")
    if not name:
        raise UsageError("FILE is empty")
    if "FILE" not in call.arguments and sys.stdin is not None and sys.stdin.isatty():
        raise UsageError("FILE is missing: name a file, or pipe an export into this command")
    # On etcd, a session needs rights on keys of its own, which a user of one prefix does not have.
    client = call.opened.enter_context(
        open_client(call.settings, session=not is_etcd(call.settings), client_name=IMPORT_CLIENT)
    )
    file = call.opened.enter_context(open_import_file(name))
    target = Target(client, file.place, call.seconds("--lease-ttl"))
    try:
        with ProgressLine() as progress:
            file.read(progress)
            counts, notes = compare(call, file, target, progress)
    except Failed as error:
        raise Failed(f"{error}; {NOTHING_CHANGED}") from None
    except RaftKVError as error:
        # Only trial writes were sent so far, and they change no key even if their outcome is unknown.
        raise type(error)(f"{error.message}; {NOTHING_CHANGED}", may_have_happened=False) from None
    except KeyboardInterrupt:
        write_message(call.verb, f"interrupted; {NOTHING_CHANGED}")
        raise
    if not call.flag("--dry-run"):
        write(file, target, counts[CREATE] + counts[CHANGE])
    if not file.count:
        notes.append(f"{source(name)} has no keys to import")
    if file.internal_count:
        notes.append(internal_keys_note(file.internal_count))
    if file.has_revisions:
        notes.append("the revisions and versions in the file are not imported: the cluster assigns its own")
    for note in notes:
        write_message(call.verb, note)
    show(call, file, counts)


def compare(call: Call, file: ImportFile, target: Target, progress: ProgressLine) -> tuple[Counter[str], list[str]]:
    """Compares the file with the cluster, and records in `file` the action for each key that is not unchanged.

    Returns the number of keys for each action, and messages for the user. Raises Failed or RaftKVError for a line that
    cannot be imported.
    """
    counts: Counter[str] = Counter()
    notes: list[str] = []
    takes_leased, may_write = "--lease-ttl" in call.options, True
    first_skipped: Record | None = None
    outdated_histories: list[bytes] = []
    for batch in target.batches(file.records()):
        found = target.read([record for record in batch if takes_leased or not record.is_leased])
        outdated = {record.key for record in batch if would_set_history_back(record, found.get(record.key))}
        outdated_histories += outdated
        taken = found.keys() - outdated
        actions = [
            (action_for(record, found[record.key], file) if record.key in taken else SKIP, record) for record in batch
        ]
        try:
            if may_write:
                target.try_write([record for action, record in actions if action in (CREATE, CHANGE)])
        except PermissionDenied as error:
            if not call.flag("--dry-run"):
                raise
            may_write = False  # a dry run needs only read permission, so go on without trial writes
            notes.append(f"this user could not run the import: {error.message}")
        file.note_actions((record.line, action) for action, record in actions if action != UNCHANGED)
        leased = (record for action, record in actions if action == SKIP and record.key not in outdated)
        first_skipped = first_skipped or next(leased, None)
        counts.update(action for action, _ in actions)
        progress.show(f"comparing: {counts.total()} of {keys_text(file.count)}")
    if first_skipped is not None:
        first = f"the first is {shortened(readable(first_skipped.key))} in line {first_skipped.line}"
        why = "the cluster has other keys of these names" if takes_leased else "--lease-ttl SECONDS imports such keys"
        notes.append(f"skipped {keys_text(counts[SKIP] - len(outdated_histories))} with a lease ({first}): {why}")
    if outdated_histories:
        notes.append(
            f"skipped {keys_text(len(outdated_histories))} such as {shortened(readable(min(outdated_histories)))}, "
            "because the cluster lists merges that the file lacks: the next merge is refused until those are undone"
        )
    return counts, notes


def would_set_history_back(record: Record, stored: KeyValue | None) -> bool:
    """Whether the record would replace a history of merges by one that lacks its last result.

    An import deletes no key, so the records of the later merges stay. Only the history shows that they are outdated.
    """
    if stored is None or not record.key.startswith(HISTORY_PREFIX):
        return False
    try:
        return not History.load(record.key, record.value).continues(History.load(stored.key, stored.value))
    except InvalidRequest:  # No merge goes on from a history that cannot be read.
        return False


def action_for(record: Record, stored: KeyValue | None, file: ImportFile) -> str:
    """Decides what to do with a record, given the key that the cluster has. Raises Failed if it would drop a lease.

    An existing key never gains a lease, which would delete it later. It never loses one either, because the key of a
    lock would then hold the lock forever.
    """
    if stored is None:
        return CREATE
    if record.is_leased:
        return UNCHANGED if stored.lease and stored.value == record.value else SKIP
    if stored.lease:
        raise Failed(
            f"{file.place(record.line)}: {shortened(readable(record.key))} has a lease in the cluster, and the import "
            "would make it permanent: remove the line, or delete the key first"
        )
    return UNCHANGED if stored.value == record.value else CHANGE


def write(file: ImportFile, target: Target, total: int) -> None:
    """Writes the new and changed keys. Raises Failed or RaftKVError, with a message that says how many are written."""

    def state() -> str:
        done = f"{target.written_count} of {keys_text(total)} are written"
        if target.written_count:
            done += f", up to line {target.written_line}"
        return done

    try:
        with ProgressLine() as progress:
            for batch in target.batches(record for action, record in file.actions() if action != SKIP):
                target.write(batch)
                progress.show(f"writing: {target.written_count} of {keys_text(total)}")
    except RaftKVError as error:
        if not target.written_count:
            error.args = (f"{error.message}; {state()}; {HOW_TO_FINISH}",)
            raise
        mark_partial(error, state(), HOW_TO_FINISH)
        if request_may_have_happened(error):
            raise
        # The exit code 1 of an import that has stopped at a known line is promised, also for an outage.
        raise Failed(f"{error.code}: {error.message}") from None
    except KeyboardInterrupt:
        write_message("import", f"interrupted; at least {state()}; {HOW_TO_FINISH}")
        raise


def show(call: Call, file: ImportFile, counts: Counter[str]) -> None:
    document = {
        "created": counts[CREATE],
        "changed": counts[CHANGE],
        "unchanged": counts[UNCHANGED],
        "skipped": counts[SKIP] + file.internal_count,
    }
    summary = ", ".join(f"{count} {what}" for what, count in document.items())
    if not call.flag("--dry-run"):
        call.show(document, summary, table=one_row(document))
    elif call.output == "json":
        write_bytes(json_line(document).removesuffix("}").encode() + b', "keys": [')
        write_pieces(
            (", " if number else "") + json_line({"action": action, "line": each.line} | named_bytes("key", each.key))
            for number, (action, each) in enumerate(file.actions())
        )
        write_bytes(b"]}\n")
    else:
        write_pieces(f"{action} {readable(record.key)}\n" for action, record in file.actions())
        call.show(document, f"dry run: {summary}", table=one_row(document))


def write_pieces(pieces: Iterator[str]) -> None:
    """Prints the pieces in chunks. Unlike `Call.show`, it does not collect the whole output in memory first."""
    while text := "".join(islice(pieces, PRINTED_AT_ONCE)):
        write_bytes(text.encode())


VERB = Verb(
    description=(
        "Reads the JSON lines of `raftkv export`, and writes the keys that are missing or have another value. It "
        "deletes no key. All lines are checked before the first write, so a bad file changes nothing.\n"
        "The keys are written in batches. If the import is interrupted, run it again. Keys that had a lease, such as "
        "those of locks, are skipped unless --lease-ttl is given."
    ),
    run=run,
    arguments=(Argument("FILE", "the export (default, or -: standard input)", required=False),),
    options=(
        Option("--dry-run", "list the keys that would be created, changed or skipped, and change none"),
        Option(
            "--lease-ttl",
            "also create the keys that had a lease, and let them expire after this time",
            "SECONDS",
            convert=positive_seconds,
        ),
    ),
    examples=(
        ("raftkv import config.jsonl --dry-run", "shows what would change"),
        ("raftkv import config.jsonl", "writes it"),
        ("raftkv export --endpoints etcd://e1:2379 | raftkv import", "copies all keys from etcd"),
    ),
    writes=True,
)
