"""Requests of etcd's API that consist of very many small items are refused before they are decoded."""

import json

import pytest

from raftkv.common.limits import Limits
from raftkv.errors import RequestTooLarge, TooManyOperations
from raftkv.server.protocols.etcd.message_items import check_items, check_json_items
from raftkv.server.protocols.etcd.translate.json_in import MessageStream
from raftkv.wire.etcd import rpc_pb2 as rpc

LIMITS = Limits()
MANY = 100_000
INNER = rpc.TxnRequest(compare=[rpc.Compare()] * MANY)

TOO_MANY = {
    "compares": (INNER, TooManyOperations),
    "in a transaction of a transaction": (
        rpc.TxnRequest(success=[rpc.RequestOp(request_txn=rpc.TxnRequest(failure=[rpc.RequestOp(request_txn=INNER)]))]),
        TooManyOperations,
    ),
    "addresses": (rpc.MemberAddRequest(peerURLs=[""] * MANY), RequestTooLarge),
    "filters": (
        rpc.WatchRequest(create_request=rpc.WatchCreateRequest(filters=[rpc.WatchCreateRequest.NOPUT] * MANY)),
        RequestTooLarge,
    ),
}


@pytest.mark.parametrize(("message", "error"), TOO_MANY.values(), ids=TOO_MANY.keys())
def test_too_many_items_in_protobuf(message, error):
    with pytest.raises(error):
        check_items(message.SerializeToString(), type(message), LIMITS)


VALID = {
    "a large value": rpc.PutRequest(key=b"k", value=b"\x0a\x00" * 700_000),
    "a large transaction": rpc.TxnRequest(
        compare=[rpc.Compare(key=b"k" * 1000, target=rpc.Compare.VALUE, value=b"v")] * 128,
        success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"k", value=b"\x0a\x00" * 4000))] * 128,
        failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k", range_end=b"l", limit=5))] * 128,
    ),
}


@pytest.mark.parametrize("message", VALID.values(), ids=VALID.keys())
def test_valid_requests_pass(message):
    check_items(message.SerializeToString(), type(message), LIMITS)


def test_an_undecodable_message_passes_the_item_check():
    """The decoder says what is wrong with it."""
    for data in (b"\xff" * 50_000, b"\x0b" * 50_000, b"\x0a\xff\xff\xff\xff\x0f" + bytes(50_000)):
        check_items(data, rpc.TxnRequest, LIMITS)


def test_too_many_items_in_json():
    with pytest.raises(TooManyOperations):
        check_json_items(json.dumps({"compare": [{}] * MANY}).encode(), rpc.TxnRequest, LIMITS)
    check_json_items(json.dumps({"value": "A" * 2_000_000}).encode(), rpc.PutRequest, LIMITS)


@pytest.mark.parametrize(("before", "after"), [(b"\x7b\x7c", b""), (b"", b"\x0f"), (b"", b"\x0a\x7f"), (b"", b"\xff")])
def test_an_unknown_group_or_a_malformed_end_hides_no_items(before, after):
    nested = rpc.TxnRequest(success=[rpc.RequestOp(request_txn=INNER)]).SerializeToString()
    with pytest.raises(TooManyOperations):
        check_items(before + nested + after, rpc.TxnRequest, LIMITS)


def test_too_many_items_in_a_json_stream_are_refused_before_the_message_ends():
    with pytest.raises(RequestTooLarge):
        list(MessageStream(4 << 20).feed(b'{"a":[' + b"{}," * MANY))
