"""Limits for the peer of an HTTP/2 connection, and the error that closes a connection."""

from typing import Final

STREAM_WINDOW_BYTES: Final = 1024 * 1024
CONNECTION_WINDOW_BYTES: Final = 16 * 1024 * 1024
HEADER_BLOCK_BYTES_MAX: Final = 64 * 1024
RESETS_BURST: Final = 4096  # This is high because a client resets all its streams if their deadlines pass at once.
RESETS_PER_SECOND: Final = 512
IDLE_FRAMES_BURST: Final = 1024
IDLE_FRAMES_PER_SECOND: Final = 128
# As in etcd, a ping on an idle connection is a violation if it comes sooner than this after the previous ping. More
# than PING_STRIKES_MAX violations close the connection.
PING_INTERVAL_MS_MIN: Final = 5_000
PING_STRIKES_MAX: Final = 2


class Http2Error(Exception):
    """The peer violated the protocol or exceeded a limit. The connection is closed with this error code."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code
