"""Adds the user and the key to the message of a PermissionDenied error."""

import os
from typing import Any, Final, Iterator, Sequence

from raftkv.errors import RaftKVError
from raftkv.wire import causes
from raftkv.wire.commands import APPEND, DELETE_RANGE, GET, GUARDED, INCREMENT, PUT, RANGE, READ_TXN, TXN

_WORDS: Final = {PUT: "write", INCREMENT: "write", APPEND: "write", DELETE_RANGE: "delete", GET: "read", RANGE: "read"}
_NAMED_KEYS_MAX: Final = 3


def with_subject(error: RaftKVError, command: Sequence[Any], user: str | None) -> RaftKVError:
    """Name the user and the key in the message of a PermissionDenied. Any other error is returned unchanged.

    Members cannot add this themselves: their answers are replicated state, and must be the same in all versions.
    """
    if user is None or causes.cause_of(error) != causes.NO_KEY_PERMISSION:
        return error
    while command[0] == GUARDED:
        command = command[3]
    if word := _WORDS.get(command[0]):
        request = f"to {word} {os.fsdecode(command[2])!r}"
    elif command[0] in (TXN, READ_TXN):
        # The member does not say which key it has refused. The keys of a recipe share their prefix, so a few suffice.
        keys = [repr(os.fsdecode(key)) for key in dict.fromkeys(_keys_of(command))]
        request = f"for a transaction on {', '.join(keys[:_NAMED_KEYS_MAX])}"
        request += f" and {len(keys) - _NAMED_KEYS_MAX} more" if len(keys) > _NAMED_KEYS_MAX else ""
    else:
        request = "for this request"
    text = f"user {user!r} has no permission {request}"
    if _puts_with_lease(command):
        text += "; a put with a lease also needs the permission to write all other keys of that lease"
    error.args = (text, *error.args[1:])
    return error


def _keys_of(transaction: Sequence[Any]) -> Iterator[bytes]:
    """The key, or the start of the range, of each compare and operation, also of nested transactions."""
    _, _, compares, success, failure = transaction
    yield from (compare[2] for compare in compares)
    for operation in (*success, *failure):
        yield from _keys_of(operation) if operation[0] == TXN else (operation[2],)


def _puts_with_lease(command: Sequence[Any]) -> bool:
    if command[0] == TXN:
        return any(map(_puts_with_lease, (*command[3], *command[4])))
    return bool(command[0] == PUT and command[4])
