"""The methods of etcd's API that map to one raftkv command each, with their gRPC paths, JSON paths and translations.

LeaseKeepAlive is a stream in which each message maps to one command. Watch is in watching.py, because its responses
are not answers to commands.
"""

from importlib import import_module
from typing import Any, Callable, Final, NamedTuple

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftkv.server.protocols.etcd.translate import encoding, requests, responses
from raftkv.server.protocols.etcd.translate.responses import HeaderIds
from raftkv.wire.commands import Answer, Command
from raftkv.wire.etcd.pool import POOL
from raftkv.wire.layouts import Header, view


class Method(NamedTuple):
    """One method of etcd's API.

    `command` translates its request into a raftkv command, and `response` translates the answer back.
    `gateway` lists its paths in the JSON gateway, without the leading /v3.
    `encoded`: a faster encoder for the response; it returns None for answers that it does not support.
    """

    path: str
    gateway: tuple[str, ...]
    request: type[Message]
    response_type: type[Message]
    command: Callable[[Any], Command]
    response: Callable[[Any, Answer, HeaderIds], Message]
    encoded: Callable[[Answer, encoding.Headers], bytes | None] | None = None


def describe(path: str) -> tuple[Any, Any, Any]:
    """The classes of request and response, and the descriptor of a method, from the .proto file of its service."""
    for name in ("rpc", "lock", "election"):  # With lazy imports, a statement would not register their services.
        import_module(f"raftkv.wire.etcd.{name}_pb2")
    described = POOL.FindMethodByName(path[1:].replace("/", "."))
    return GetMessageClass(described.input_type), GetMessageClass(described.output_type), described


def method(name: str, gateway: str, command: Any, response: Any = None, encoded: Any = None) -> Method:
    """Describe one method, with a `name` such as KV/Put.

    `gateway` has its gateway paths, separated by spaces. If `response` is None, the response has only a header.
    """
    path = f"/etcdserverpb.{name}"
    request_type, response_type, _ = describe(path)

    def only_header(request: Any, answer: Answer, ids: HeaderIds) -> Any:
        return response_type(header=responses.header(ids, view(Header, answer).revision))

    return Method(path, tuple(gateway.split()), request_type, response_type, command, response or only_header, encoded)


METHODS: Final = (
    method("KV/Range", "/kv/range", requests.read_command, responses.read_response, encoding.encoded_read),
    method("KV/Put", "/kv/put", requests.put_command, responses.put_response, encoding.encoded_put),
    method("KV/DeleteRange", "/kv/deleterange", requests.delete_range_command, responses.delete_range_response),
    method("KV/Txn", "/kv/txn", requests.transaction_command, responses.txn_response),
    method("KV/Compact", "/kv/compaction", requests.compact_command),
    method("Lease/LeaseGrant", "/lease/grant", requests.lease_grant_command, responses.lease_grant_response),
    method("Lease/LeaseRevoke", "/lease/revoke /kv/lease/revoke", requests.lease_revoke_command),
    method(
        "Lease/LeaseKeepAlive",
        "/lease/keepalive",
        requests.lease_keep_alive_command,
        responses.lease_keep_alive_response,
    ),
    method(
        "Lease/LeaseTimeToLive",
        "/lease/timetolive /kv/lease/timetolive",
        requests.lease_time_to_live_command,
        responses.lease_time_to_live_response,
    ),
    method(
        "Lease/LeaseLeases",
        "/lease/leases /kv/lease/leases",
        requests.lease_leases_command,
        responses.lease_leases_response,
    ),
)
BY_PATH: Final = {one.path: one for one in METHODS}
