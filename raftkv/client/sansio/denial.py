"""Adds the user and the key to the message of a PermissionDenied error, and the key to that of a refused guard."""

import os
from typing import Final, Iterator

from raftkv.errors import FencingTokenStale, RaftKVError
from raftkv.wire import causes
from raftkv.wire.commands import (
    APPEND,
    DELETE_RANGE,
    GET,
    GUARDED,
    INCREMENT,
    KEY_FIELD,
    LEASED_TXN,
    PUT,
    RANGE,
    READ_TXN,
    TAKE,
    TXN,
    Command,
    unwrap,
    walk,
)
from raftkv.wire.key_leases import is_key_lease
from raftkv.wire.layouts import CompareFields, PutCommand, TxnCommand

_WORDS: Final = {PUT: "write", INCREMENT: "write", APPEND: "write", DELETE_RANGE: "delete", GET: "read", RANGE: "read"}
_NAMED_KEYS_MAX: Final = 3


def with_subject(error: RaftKVError, command: Command, user: str | None) -> RaftKVError:
    """Name the user and the key in a PermissionDenied, or the key of a refused guard. Other errors stay unchanged.

    Members cannot add this themselves: their answers are replicated state, and must be the same in all versions.
    """
    if isinstance(error, FencingTokenStale) and command[0] in (GUARDED, TAKE, LEASED_TXN) and "key" in error.details:
        error.args = (f"{os.fsdecode(error.details['key'])!r}: {error.message}", *error.args[1:])
    if user is None or causes.cause_of(error) != causes.NO_KEY_PERMISSION:
        return error
    command = unwrap(command)
    if word := _WORDS.get(command[0]):
        request = f"to {word} {os.fsdecode(command[KEY_FIELD])!r}"
    elif command[0] in (TXN, READ_TXN):
        # The member does not say which key it has refused. The keys of a recipe share their prefix, so a few suffice.
        keys = [repr(os.fsdecode(key)) for key in dict.fromkeys(_keys_of(command))]
        request = f"for a transaction on {', '.join(keys[:_NAMED_KEYS_MAX])}"
        request += f" and {len(keys) - _NAMED_KEYS_MAX} more" if len(keys) > _NAMED_KEYS_MAX else ""
    else:
        request = "for this request"
    text = f"user {user!r} has no permission {request}"
    puts = [PutCommand(*operation) for operation in walk(command) if operation[0] == PUT]
    if len(puts) == 1 and is_key_lease(puts[0].lease, puts[0].key):  # the program has only given a TTL
        rights = "read and write" if command[0] == TXN and TxnCommand(*command).compares else "write"
        text = f"user {user!r} has no permission to {rights} {os.fsdecode(puts[0].key)!r}"
    elif any(put.lease for put in puts):
        text += "; a put with a lease also needs the permission to write all other keys of that lease"
    error.args = (text, *error.args[1:])
    return error


def _keys_of(transaction: Command) -> Iterator[bytes]:
    """The key, or the start of the range, of each compare and operation, also of nested transactions."""
    for operation in walk(transaction):
        if operation[0] in (TXN, READ_TXN):
            yield from (CompareFields(*compare).key for compare in TxnCommand(*operation).compares)
        else:
            yield operation[KEY_FIELD]
