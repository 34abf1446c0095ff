"""Encodes the most frequent responses directly as bytes: a put, and the read of one key.

The responses to the commands of one log entry have headers that differ only in the revision. So each header is put
together from cached bytes, which works because protobuf allows concatenating the parts of a message. A test compares
every result with protobuf's own encoding.
"""

from typing import Final

from raftkv.common.varints import varint
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, fill_key_value
from raftkv.wire.commands import Answer
from raftkv.wire.etcd import rpc_pb2 as rpc


class Headers:
    """Encodes etcd response headers. The cluster id, member id and term are fixed; only the revision varies."""

    __slots__ = ("_after", "_before", "_encoded", "_revision", "ids")

    def __init__(self, ids: HeaderIds) -> None:
        self.ids: Final = ids
        self._before = rpc.ResponseHeader(cluster_id=ids.cluster_id, member_id=ids.member_id).SerializeToString()
        self._after = rpc.ResponseHeader(raft_term=ids.raft_term).SerializeToString()
        self._revision = -1
        self._encoded = b""

    def at(self, revision: int) -> bytes:
        """The response header with this revision, encoded as protobuf field 1 of a response."""
        if revision != self._revision:
            middle = b"\x18" + varint(revision) if revision else b""
            size = len(self._before) + len(middle) + len(self._after)
            assert size < 128, "the header has only four numbers"
            self._encoded = b"\x0a%c%b%b%b" % (size, self._before, middle, self._after)
            self._revision = revision
        return self._encoded


def encoded_put(answer: Answer, headers: Headers) -> bytes:
    """Encode the response to a PUT."""
    _, revision, previous = answer  # PutAnswer
    if previous is None:
        return headers.at(revision)
    response = rpc.PutResponse()
    fill_key_value(response.prev_kv, previous)
    return headers.at(revision) + response.SerializeToString()


def encoded_read(answer: Answer, headers: Headers) -> bytes | None:
    """Encode the response to a GET without building a protobuf object.

    Returns None for a RANGE, which would not be faster this way.
    """
    if len(answer) != 3:
        return None
    _, revision, found_kv = answer  # GetAnswer
    if found_kv is None:
        return headers.at(revision)
    response = rpc.RangeResponse(count=1)
    fill_key_value(response.kvs.add(), found_kv)
    return headers.at(revision) + response.SerializeToString()
