"""`--guard KEY:REVISION` of `put` and `del`: the write fails unless the lock with this fencing token is still held."""

import os
from typing import TYPE_CHECKING, Union

from raftkv_cli.call import Call
from raftkv_cli.spec import Option

if TYPE_CHECKING:
    from raftkv import Client
    from raftkv.client.blocking.verbs import Guarded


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


def writer(call: Call) -> Union["Client", "Guarded"]:
    """Returns the client, or with --guard an object whose writes check all guards."""
    guarded: Client | Guarded = call.client
    for key, revision in call.options.get(GUARD.name, ()):
        guarded = guarded.guarded(key, revision)
    return guarded
