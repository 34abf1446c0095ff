"""The conditions of `put` and `del`: `--guard` with the fencing token of a lock, and `--if-revision`."""

import os
from typing import TYPE_CHECKING, Union

from raftkv_cli.call import Call
from raftkv_cli.output import readable
from raftkv_cli.spec import Failed, Option, integer_at_least

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.client.blocking.verbs_writes import Guarded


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


def condition_failed(key: bytes, wanted_revision: int, found_revision: int) -> Failed:
    """Returns the error for a key that has another mod revision than the wanted one. 0 means that it is absent."""
    found = f"has revision {found_revision}" if found_revision else "does not exist (revision 0)"
    wanted = f"have revision {wanted_revision}" if wanted_revision else "be absent"
    return Failed(f"key {readable(key)} {found}, but must {wanted}: nothing was changed")


def writer(call: Call) -> Union["Client", "Guarded"]:
    """Returns the client, or with --guard an object whose writes check all guards."""
    guarded: Client | Guarded = call.client
    for key, revision in call.options.get(GUARD.name, ()):
        guarded = guarded.guarded(key, revision)
    return guarded
