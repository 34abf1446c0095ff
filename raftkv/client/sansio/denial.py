"""What a refusal for lack of a permission says: which user, and which key."""

import os
from typing import Any, Final, Sequence

from raftkv.errors import PermissionDenied, RaftKVError
from raftkv.wire.commands import APPEND, DELETE_RANGE, GET, GUARDED, INCREMENT, PUT, RANGE

_WORDS: Final = {PUT: "write", INCREMENT: "write", APPEND: "write", DELETE_RANGE: "delete", GET: "read", RANGE: "read"}


def with_subject(error: RaftKVError, command: Sequence[Any], user: str | None) -> RaftKVError:
    """The refusal of a command of this user, with both in its message. Any other error stays as it is.

    Members do not say it: their answers are replicated, so they are the same in all versions.
    """
    if error.code != PermissionDenied.code or error.message != PermissionDenied().message or user is None:
        return error
    while command[0] == GUARDED:
        command = command[3]
    word = _WORDS.get(command[0])
    request = f"to {word} {os.fsdecode(command[2])!r}" if word else "for this request"
    text = f"user {user!r} has no permission {request}"
    error.args = (text, *error.args[1:])
    return error
