"""Counters of the calls of the etcd API, read by a scrape of /metrics (server/metrics/metrics.py).

The protocol handlers increment them directly. Calls are counted as in etcd. `received` includes the first request
message of a call. `handled` counts calls by the status that the client received. A call that finished before any
response counts as CANCELED or DEADLINE_EXCEEDED.
"""

from dataclasses import dataclass, field
from typing import Final, Mapping

STATUSES: Final = 17  # gRPC has this many status codes, 0 to 16.
# At most this many client versions get a counter of their own, because clients can send any version string. All further
# versions share one counter.
CLIENT_VERSIONS_MAX: Final = 32
UNARY: Final = "unary"
UNKNOWN_VERSION: Final = "unknown"
OTHER_VERSIONS: Final = "other"


@dataclass(slots=True)
class MethodCounts:
    """Counters of one method since the start of the process."""

    started: int = 0
    received: int = 0  # The number of messages received from clients.
    sent: int = 0  # The number of messages sent to clients.
    handled: list[int] = field(default_factory=lambda: [0] * STATUSES)  # Counts of finished calls, by gRPC status.


class CallCounts:
    """Counters of all methods of a member, for all protocols together."""

    def __init__(self, kinds: Mapping[str, str]) -> None:
        self.kinds = kinds  # This maps each method's path to its `grpc_type` label, such as "unary".
        self.methods = {path: MethodCounts() for path in kinds}
        self.received_bytes = 0  # The bytes read from the sockets of gRPC connections.
        self.sent_bytes = 0
        # The number of calls, keyed by whether the call is a stream and by the client's version.
        self.requests: dict[tuple[bool, str], int] = {}

    def of(self, path: str) -> MethodCounts:
        """The counters of one method, for the caller to increment.

        Call it only for methods that exist, so that the number of metrics stays limited.
        """
        counts = self.methods.get(path)
        if counts is None:
            counts = self.methods[path] = MethodCounts()
        return counts

    @property
    def has_unary(self) -> bool:
        """Whether a call with one request and one response is in progress."""
        return any(
            counts.started > sum(counts.handled)
            for path, counts in self.methods.items()
            if self.kinds.get(path) == UNARY
        )

    def note_request(self, client_version: str | None, *, is_stream: bool) -> None:
        """Count a started call. `client_version`: the metadata `client-api-version`."""
        key = (is_stream, client_version or UNKNOWN_VERSION)
        if key not in self.requests and len(self.requests) >= CLIENT_VERSIONS_MAX:
            key = (is_stream, OTHER_VERSIONS)
        self.requests[key] = self.requests.get(key, 0) + 1
