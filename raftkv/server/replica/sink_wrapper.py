"""A base class for sinks. It is not in groups.py, because plain classes cannot derive from compiled ones."""

from raftkv.server.replica.groups import ResponseSink, SinkState


class SinkWrapper:
    """The base of sinks that pass the answers to writes on to another sink.

    WriteQueue keeps writes in order per sink, so a wrapper equals the sink that it wraps.
    """

    def __init__(self, sink: ResponseSink) -> None:
        self._sink = sink
        self._innermost: object = sink._innermost if isinstance(sink, SinkWrapper) else sink

    @property
    def sink_state(self) -> SinkState:
        return self._sink.sink_state

    def __hash__(self) -> int:
        return hash(self._innermost)

    def __eq__(self, other: object) -> bool:
        return self._innermost is (other._innermost if isinstance(other, SinkWrapper) else other)
