"""Adds the user and the key to the message of a PermissionDenied error."""

import os
from typing import Any, Final, Sequence

from raftkv.errors import PermissionDenied, RaftKVError
from raftkv.wire.commands import APPEND, DELETE_RANGE, GET, GUARDED, INCREMENT, PUT, RANGE

_WORDS: Final = {PUT: "write", INCREMENT: "write", APPEND: "write", DELETE_RANGE: "delete", GET: "read", RANGE: "read"}


def with_subject(error: RaftKVError, command: Sequence[Any], user: str | None) -> RaftKVError:
    """Name the user and the key in the message of a PermissionDenied. Any other error is returned unchanged.

    Members cannot add this themselves: their answers are replicated state, and must be the same in all versions.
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
