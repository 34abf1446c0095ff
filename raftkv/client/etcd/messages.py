"""Translates commands to etcd's messages, and etcd's responses to the items of answers.

raftkv.server.protocols.etcd.translate does the opposite, for the server.
"""

from typing import Any, Final, Sequence

from raftkv.client.etcd import rpcs
from raftkv.client.etcd.rpcs import Rpc
from raftkv.wire.commands import (
    COMPARE_CREATE,
    COMPARE_LEASE,
    COMPARE_MOD,
    COMPARE_VALUE,
    COMPARE_VERSION,
    COUNT_ONLY,
    DELETE_RANGE,
    EQUAL,
    IGNORE_LEASE,
    IGNORE_VALUE,
    KEYS_ONLY,
    PREV_KV,
    PUT,
    RANGE,
    SERIALIZABLE,
    TXN,
    Command,
    KeyValueItems,
    walk,
)
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.hints import HINTS_FIELD
from raftkv.wire.layouts import TxnCommand

OPERANDS: Final = {
    COMPARE_VERSION: "version",
    COMPARE_CREATE: "create_revision",
    COMPARE_MOD: "mod_revision",
    COMPARE_VALUE: "value",
    COMPARE_LEASE: "lease",
}
"""For each target of a comparison, the field that has it, both in etcd's Compare and in its KeyValue."""


def kv_items(kv: Any) -> KeyValueItems:
    return [kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.lease, kv.value]


def range_request(command: Command) -> Any:
    """Translate a RANGE. `range_items` translates its response.

    KEYS_ONLY is not passed on. On raftkv, it leaves out only the values. etcd's `keys_only` promises nothing but the
    keys, and since 3.7 it leaves out the leases, by which the recipes recognize their holders.
    """
    # RangeCommand
    _, flags, key, range_end, limit, revision, sort_order, sort_target, min_mod, max_mod, min_create, max_create = (
        command[:HINTS_FIELD]  # etcd knows no hints, so its answer has all values.
    )
    return rpc.RangeRequest(
        key=key,
        range_end=range_end,
        limit=limit,
        revision=revision,
        sort_order=sort_order,
        sort_target=sort_target,
        serializable=bool(flags & SERIALIZABLE),
        count_only=bool(flags & COUNT_ONLY),
        min_mod_revision=min_mod,
        max_mod_revision=max_mod,
        min_create_revision=min_create,
        max_create_revision=max_create,
    )


def read(request: Any) -> Rpc:
    """Return the RPC for a range request."""
    return Rpc(rpcs.RANGE, request, safe=True, leaderless=request.serializable)


def range_kvs(command: Command, response: Any) -> list[KeyValueItems]:
    """The keys in the response to a RANGE, with empty values if the command has KEYS_ONLY."""
    _, flags, *_ = command  # RangeCommand
    if flags & KEYS_ONLY:
        return [[kv.key, kv.create_revision, kv.mod_revision, kv.version, kv.lease, b""] for kv in response.kvs]
    return [kv_items(kv) for kv in response.kvs]


def range_items(command: Command, response: Any, revision: int) -> list[Any]:
    return [revision, range_kvs(command, response), response.more, response.count]


def operation(command: Command) -> Any:
    """Translate one operation of a transaction's branch."""
    kind = command[0]
    if kind == PUT:
        _, _, key, value, lease, flags = command  # PutCommand
        return rpc.RequestOp(
            request_put=rpc.PutRequest(
                key=key,
                value=value,
                lease=lease,
                prev_kv=bool(flags & PREV_KV),
                ignore_value=bool(flags & IGNORE_VALUE),
                ignore_lease=bool(flags & IGNORE_LEASE),
            )
        )
    if kind == DELETE_RANGE:
        _, _, key, range_end, flags = command  # DeleteCommand
        request = rpc.DeleteRangeRequest(key=key, range_end=range_end, prev_kv=bool(flags & PREV_KV))
        return rpc.RequestOp(request_delete_range=request)
    if kind == RANGE:
        return rpc.RequestOp(request_range=range_request(command))
    assert kind == TXN, "a branch contains nothing else"
    return rpc.RequestOp(request_txn=txn_request(command))


def txn_request(command: Command) -> Any:
    _, _, compares, success, failure = command  # TxnCommand
    return rpc.TxnRequest(
        compare=[compare(*items) for items in compares],
        success=[operation(one) for one in success],
        failure=[operation(one) for one in failure],
    )


def compare(result: Any, target: Any, key: bytes, operand: Any, range_end: bytes = b"") -> Any:
    return rpc.Compare(result=result, target=target, key=key, range_end=range_end, **{OPERANDS[target]: operand})


def equals(target: int, key: bytes, operand: int) -> Any:
    return compare(EQUAL, target, key, operand)


def operation_items(command: Command, response: Any, revision: int) -> list[Any]:
    """Translate the response to one operation of a branch. The result has the operation's kind, then its items."""
    kind = command[0]
    if kind == PUT:
        put = response.response_put
        return [PUT, revision, kv_items(put.prev_kv) if put.HasField("prev_kv") else None]
    if kind == DELETE_RANGE:
        deleted = response.response_delete_range
        return [DELETE_RANGE, revision, deleted.deleted, [kv_items(kv) for kv in deleted.prev_kvs]]
    if kind == RANGE:
        return [RANGE, *range_items(command, response.response_range, revision)]
    return [TXN, *txn_items(command, response.response_txn, revision)]


def txn_items(command: Command, response: Any, revision: int) -> list[Any]:
    txn = TxnCommand(*command)
    branch = txn.success if response.succeeded else txn.failure
    return [revision, response.succeeded, branch_items(branch, response.responses, revision)]


def branch_items(branch: Sequence[Command], responses: Any, revision: int) -> list[list[Any]]:
    return [operation_items(command, response, revision) for command, response in zip(branch, responses, strict=True)]


def writes(branch: Sequence[Command]) -> bool:
    """Whether a branch contains a write."""
    return any(inner[0] not in (RANGE, TXN) for command in branch for inner in walk(command))
