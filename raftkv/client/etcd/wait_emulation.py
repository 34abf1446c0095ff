"""Emulates `wait` and `wait_for`, which etcd lacks: read the keys, then watch them until the condition holds.

As on a raftkv member, the condition is checked after every revision that changed one of the keys, against all keys at
that revision. This module does no I/O.
"""

from typing import Any

from raftkv.client.etcd.answers import watch_request
from raftkv.client.etcd.messages import kv_items, read
from raftkv.client.etcd.rpcs import Program
from raftkv.client.sansio.requests import is_met, is_wait_over
from raftkv.common.units import Revision
from raftkv.errors import Compacted
from raftkv.wire import builders
from raftkv.wire.commands import OK, Answer, Command, KeyValueItems
from raftkv.wire.etcd import kv_pb2
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import WaitCommand


class WaitEmulation:
    """The keys and the condition of one WAIT command."""

    __slots__ = ("_command", "_keys")

    def __init__(self, command: Command) -> None:
        self._command = command
        self._keys: list[bytes] = WaitCommand(*command).keys

    def read_keys(self, revision: Revision = 0) -> Program:
        """Read all keys at one revision, and return [OK, revision, key-values].

        If `revision` is 0 or has been compacted, the current revision is read.
        """
        found: list[KeyValueItems | None] = []
        for key in self._keys:  # not in one transaction: see _is_plain in idempotent_txn.py
            try:
                response = yield read(rpc.RangeRequest(key=key, revision=revision))
            except Compacted:
                return (yield from self.read_keys())
            revision = revision or response.header.revision
            found.append(kv_items(response.kvs[0]) if response.kvs else None)
        return [OK, revision, found]

    def is_over(self, seen: Answer) -> bool:
        """Whether the condition holds for these keys."""
        return is_wait_over(self._command, seen[2])

    def requests(self, seen: Answer) -> list[Any]:
        """Return one watch request per key, starting after the revision of `seen`."""
        return [
            watch_request(builders.watch(key, b"", start_revision=seen[1] + 1), watch_id=number)
            for number, key in enumerate(dict.fromkeys(self._keys), 1)
        ]

    def on_event(self, event: Any) -> Revision:
        """Return the revision at which to read the keys after this event, or 0 if it cannot fulfil the condition."""
        deleted = event.type == kv_pb2.Event.DELETE
        return int(event.kv.mod_revision) if is_met(self._command, None if deleted else kv_items(event.kv)) else 0

    def answer_of(self, event: Any) -> Answer | None:
        """Return the answer if the event alone provides it, which is so for a wait on a single key."""
        if len(self._keys) != 1:
            return None
        deleted = event.type == kv_pb2.Event.DELETE
        return [OK, event.kv.mod_revision, [None if deleted else kv_items(event.kv)]]
