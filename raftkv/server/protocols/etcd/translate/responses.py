"""Translates answers of raftkv into responses of etcd. Failures are in statuses.py.

Headers copy etcd's quirks: the header of an operation in a transaction has only a revision, and the header of a nested
transaction is present but empty. Messages are filled in place; building the parts first takes two to four times as
long.
"""

from typing import Any, NamedTuple, Sequence

from raftkv.wire.commands import DELETE_RANGE, PUT, RANGE, TXN, Answer
from raftkv.wire.etcd import kv_pb2 as kv
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import LeasesAnswer, view


class HeaderIds(NamedTuple):
    """The ids in the header of every response: the cluster, the member that answers, and its term."""

    cluster_id: int
    member_id: int
    raft_term: int


def stamp(its_header: rpc.ResponseHeader, ids: HeaderIds, revision: int) -> None:
    """Fill the header of a response in place."""
    its_header.cluster_id, its_header.member_id, its_header.raft_term = ids
    its_header.revision = revision


def header(ids: HeaderIds, revision: int) -> rpc.ResponseHeader:
    """A new header, for callers where speed does not matter."""
    made = rpc.ResponseHeader()
    stamp(made, ids, revision)
    return made


def fill_key_value(target: kv.KeyValue, items: Sequence[Any]) -> None:
    """Fill a KeyValue from the items of a key-value in an answer."""
    # KeyValueFields
    target.key, target.create_revision, target.mod_revision, target.version, target.lease, target.value = items


def range_response(request: rpc.RangeRequest, answer: Answer, ids: HeaderIds) -> rpc.RangeResponse:
    response = rpc.RangeResponse()
    stamp(response.header, ids, answer[1])
    _fill_range(response, answer[2:])
    return response


def read_response(request: rpc.RangeRequest, answer: Answer, ids: HeaderIds) -> rpc.RangeResponse:
    """The response to a GET or a RANGE."""
    if len(answer) == 3:
        status, revision, found_kv = answer  # GetAnswer
        answer = [status, revision, [] if found_kv is None else [found_kv], False, int(found_kv is not None)]
    return range_response(request, answer, ids)


def put_response(request: rpc.PutRequest, answer: Answer, ids: HeaderIds) -> rpc.PutResponse:
    response = rpc.PutResponse()
    stamp(response.header, ids, answer[1])
    _fill_put(response, answer[2:])
    return response


def delete_range_response(request: rpc.DeleteRangeRequest, answer: Answer, ids: HeaderIds) -> rpc.DeleteRangeResponse:
    response = rpc.DeleteRangeResponse()
    stamp(response.header, ids, answer[1])
    _fill_delete_range(response, answer[2:])
    return response


def txn_response(request: rpc.TxnRequest, answer: Answer, ids: HeaderIds) -> rpc.TxnResponse:
    response = rpc.TxnResponse()
    stamp(response.header, ids, answer[1])
    _fill_txn(response, answer[2:])
    return response


def _fill_range(response: rpc.RangeResponse, items: Sequence[Any]) -> None:
    key_values, response.more, response.count = items
    add = response.kvs.add
    for found in key_values:
        fill_key_value(add(), found)


def _fill_put(response: rpc.PutResponse, items: Sequence[Any]) -> None:
    (previous,) = items
    if previous is not None:
        fill_key_value(response.prev_kv, previous)


def _fill_delete_range(response: rpc.DeleteRangeResponse, items: Sequence[Any]) -> None:
    response.deleted, previous = items
    add = response.prev_kvs.add
    for deleted in previous:
        fill_key_value(add(), deleted)


def _fill_txn(response: rpc.TxnResponse, items: Sequence[Any]) -> None:
    response.succeeded, operations = items
    add = response.responses.add
    for operation in operations:
        _fill_operation(add(), *operation)


def _fill_operation(response: rpc.ResponseOp, kind: int, revision: int, *items: Any) -> None:
    if kind == TXN:
        response.response_txn.header.SetInParent()
        _fill_txn(response.response_txn, items)
    elif kind == PUT:
        response.response_put.header.revision = revision
        _fill_put(response.response_put, items)
    elif kind == DELETE_RANGE:
        response.response_delete_range.header.revision = revision
        _fill_delete_range(response.response_delete_range, items)
    else:
        assert kind == RANGE, "a transaction has four kinds of operations"
        response.response_range.header.revision = revision
        _fill_range(response.response_range, items)


def lease_grant_response(request: rpc.LeaseGrantRequest, answer: Answer, ids: HeaderIds) -> rpc.LeaseGrantResponse:
    _, revision, lease_id, ttl_ms = answer  # LeaseGrantAnswer
    return rpc.LeaseGrantResponse(header=header(ids, revision), ID=lease_id, TTL=_seconds(ttl_ms))


def lease_time_to_live_response(
    request: rpc.LeaseTimeToLiveRequest, answer: Answer, ids: HeaderIds
) -> rpc.LeaseTimeToLiveResponse:
    """A lease that does not exist is not an error: it has a TTL of -1."""
    _, revision, remaining_ms, ttl_ms, keys = answer  # LeaseTtlAnswer
    return rpc.LeaseTimeToLiveResponse(
        header=header(ids, revision),
        ID=request.ID,
        TTL=_seconds(remaining_ms),
        grantedTTL=_seconds(ttl_ms),
        keys=keys,
    )


def lease_keep_alive_response(
    request: rpc.LeaseKeepAliveRequest, answer: Answer, ids: HeaderIds
) -> rpc.LeaseKeepAliveResponse:
    _, revision, (ttl_ms,) = answer  # KeepAliveAnswer
    return rpc.LeaseKeepAliveResponse(header=header(ids, revision), ID=request.ID, TTL=_seconds(ttl_ms))


def lease_leases_response(request: rpc.LeaseLeasesRequest, answer: Answer, ids: HeaderIds) -> rpc.LeaseLeasesResponse:
    found = view(LeasesAnswer, answer)
    leases = [rpc.LeaseStatus(ID=lease_id) for lease_id in found.leases]
    return rpc.LeaseLeasesResponse(header=header(ids, found.revision), leases=leases)


def _seconds(ttl_ms: int) -> int:
    """Convert a TTL to seconds, rounded down so that no lease expires earlier than reported. -1 (no lease) stays."""
    return ttl_ms // 1000
