"""Builds the message with which a member delivers watch events."""

from raftkv.wire.commands import Answer
from raftkv.wire.protocol import WATCH_EVENTS


def told(revision: int, *keys: bytes, more: bool = False) -> Answer:
    kvs = [[0, [key, revision, revision, 1, 0, b"v%d" % revision], None] for key in keys]
    return [0, WATCH_EVENTS, revision, more, kvs]
