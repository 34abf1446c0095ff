"""Builds a log entry from commands."""

from typing import Any

from raftkv.server.raft.messages import ENTRY_COMMANDS, Entry
from raftkv.server.store.store import Store
from raftkv.wire.commands import encode_batch


def entry_of(store: Store, commands: list[Any], session: bytes | None = None) -> Entry:
    data = encode_batch(5, [[session, True, 1, None, 0, commands]])
    return Entry(store.applied_index + 1, 1, ENTRY_COMMANDS, data)
