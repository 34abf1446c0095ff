"""The conditions of `put` and `del`: `--guard` with the fencing token of a lock, and `--if-revision`."""

import os
from typing import TYPE_CHECKING, Union

from raftkv.errors import PreconditionFailed
from raftkv_cli import exit_codes
from raftkv_cli.call import Call
from raftkv_cli.output import readable, write_message
from raftkv_cli.spec import Option, UsageError, integer_at_least

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.api.blocking.verbs_writes import Guarded


def parse_guard(text: str) -> tuple[bytes, int]:
    """Converts KEY:REVISION, where KEY can contain colons. Raises ValueError as the converters in converters.py do."""
    key, colon, revision = text.rpartition(":")
    if not (key and colon and revision.isdecimal() and int(revision)):
        raise ValueError("is not KEY:REVISION, as in $RAFTKV_LOCK_KEY:$RAFTKV_LOCK_TOKEN")
    return os.fsencode(key), int(revision)


GUARD = Option(
    "--guard",
    "write only if KEY still exists and was created at REVISION: the key and fencing token of a lock; can be repeated",
    "KEY:REVISION",
    convert=parse_guard,
    repeats=True,
)
IF_REVISION = Option(
    "--if-revision",
    "only if the key was last written at revision N, the mod_revision of `get KEY -o json`; 0: only if it is absent",
    "N",
    convert=integer_at_least(0),
)
CONFLICT_EXIT_CODE = Option(
    "--conflict-exit-code",
    "exit code if the condition on the key fails (default 1, the same as for a refused write or a stale --guard)",
    "CODE",
    short="-E",
    convert=integer_at_least(0, 255),
)


def wanted_revision_of(call: Call) -> int | None:
    """Returns the mod revision that the key must have, 0 if it must be absent, or None. Raises UsageError."""
    if call.at_most_one("--if-absent", IF_REVISION.name):
        return call.number(IF_REVISION.name, 0)
    if CONFLICT_EXIT_CODE.name in call.options:
        raise UsageError(f"{CONFLICT_EXIT_CODE.name} needs a condition, such as {IF_REVISION.name}")
    return None


def report_conflict(call: Call, key: bytes, wanted_revision: int, found_revision: int) -> int:
    """Reports that a key has another mod revision than the wanted one, where 0 is absent. Returns the exit code."""
    found = f"has revision {found_revision}" if found_revision else "does not exist (revision 0)"
    wanted = f"have revision {wanted_revision}" if wanted_revision else "be absent"
    call.show({"succeeded": False, "code": PreconditionFailed.code, "mod_revision": found_revision})
    write_message(call.verb, f"key {readable(key)} {found}, but must {wanted}: nothing was changed")
    return call.number(CONFLICT_EXIT_CODE.name, exit_codes.FAILED)


def writer(call: Call) -> Union["Client", "Guarded"]:
    """Returns the client, or with --guard an object whose writes check all guards."""
    guarded: Client | Guarded = call.client
    for key, revision in call.options.get(GUARD.name, ()):
        guarded = guarded.guarded(key, revision)
    return guarded
