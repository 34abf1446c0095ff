"""etcd's Election service. The member campaigns on behalf of its client, using the same queue as locks (lock.py)."""

import asyncio
from contextlib import aclosing
from typing import Any, AsyncGenerator

from raftkv.common.units import Revision
from raftkv.errors import PermissionDenied, RaftKVError, ShuttingDown
from raftkv.server.api.event_waiter import EventWaiter, WatchInterrupted
from raftkv.server.protocols.etcd.admin_requests import RETRY_INTERVAL_S, retry_until_known
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.lock import (
    enter,
    lease_or_new,
    leave_in_background,
    recipe_status,
    wait_until_first,
    with_recipe_status,
)
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate import recipes
from raftkv.server.store.mvcc.records import PUT_EVENT
from raftkv.wire.commands import KeyValueItems, prefix_range_end
from raftkv.wire.etcd import election_pb2 as pb
from raftkv.wire.layouts import Header, TxnAnswer, view


@with_recipe_status
async def campaign(server: EtcdServer, call: RpcCall, request: pb.CampaignRequest) -> pb.CampaignResponse:
    """Responds when the candidate is elected. Campaigning again with another value proclaims that value."""
    lease = await lease_or_new(server, call.caller, request.lease)
    entry = await enter(server, call.caller, request.name, lease, request.value)
    if entry.value != request.value:
        try:
            command = recipes.proclaim_command(entry.key, entry.revision, request.value, lease)
            answer = await retry_until_known(server, command, call.caller)
            if not view(TxnAnswer, answer).succeeded:
                raise RpcError(*recipes.NOT_LEADER)
        except BaseException:
            leave_in_background(server, entry)
            raise
    await wait_until_first(server, call.caller, request.name, entry, recipes.NOT_LEADER)
    elected = pb.LeaderKey(name=request.name, key=entry.key, rev=entry.revision, lease=lease)
    # As in etcd, the header has the revision at which the candidate entered the queue.
    return pb.CampaignResponse(header=server.header(entry.store_revision), leader=elected)


@with_recipe_status
async def proclaim(server: EtcdServer, call: RpcCall, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
    """Change the value that the election's winner publishes."""
    leader = _leader_of(request)
    lease = await lease_or_new(server, call.caller, leader.lease)
    command = recipes.proclaim_command(leader.key, leader.rev, request.value, lease)
    answer = await server.api.execute(command, call.caller)
    if not view(TxnAnswer, answer).succeeded:
        raise RpcError(*recipes.NOT_LEADER)
    return pb.ProclaimResponse(header=server.header(view(Header, answer).revision))


@with_recipe_status
async def resign(server: EtcdServer, call: RpcCall, request: pb.ResignRequest) -> pb.ResignResponse:
    """Leave the election. Succeeds also if the caller is not the leader any more."""
    leader = _leader_of(request)
    answer = await retry_until_known(server, recipes.leave_command(leader.key, leader.rev), call.caller)
    return pb.ResignResponse(header=server.header(view(Header, answer).revision))


@with_recipe_status
async def leader(server: EtcdServer, call: RpcCall, request: pb.LeaderRequest) -> pb.LeaderResponse:
    answer = await retry_until_known(server, recipes.oldest_command(request.name), call.caller)
    found = recipes.first_of(answer)
    if found is None:
        raise RpcError(*recipes.NO_LEADER)
    return recipes.leader_response(found, server.header_ids(), view(Header, answer).revision)


async def observe(server: EtcdServer, call: RpcCall, request: pb.LeaderRequest) -> AsyncGenerator[pb.LeaderResponse]:
    """Stream the elected leader, each value that it proclaims, and then the next leader."""
    sent = (0, 0)  # create revision and mod revision of the last response
    while True:
        try:
            async with aclosing(_leader_values(server, call, request.name)) as values:
                async for items, revision in values:
                    # After an interrupted watch, the last value is read again and must be skipped.
                    if items[1] != sent[0] or items[2] > sent[1]:
                        sent = (items[1], items[2])
                        yield recipes.leader_response(items, server.header_ids(), revision)
        except RaftKVError as error:
            raise RpcError(*recipe_status(error)) from error
        except WatchInterrupted as interrupted:
            if isinstance(interrupted.error, ShuttingDown | PermissionDenied):
                raise RpcError(*recipe_status(interrupted.error)) from None
            # The watch was interrupted, so the loop reads the election's winner again. That read raises an error if
            # there is no Raft leader for too long. Proclaimed values that were compacted in the meantime are skipped.
            await asyncio.sleep(RETRY_INTERVAL_S)


async def _leader_values(
    server: EtcdServer, call: RpcCall, name: bytes
) -> AsyncGenerator[tuple[KeyValueItems, Revision]]:
    """Yield each value of the election winner's key until it is deleted, with a revision for the response header.

    If the election has no winner, wait for the next one.
    """
    prefix = recipes.prefix_of(name)
    answer = await retry_until_known(server, recipes.oldest_command(name), call.caller)
    revision: Revision = view(Header, answer).revision
    elected = recipes.first_of(answer)
    if elected is None:
        async with EventWaiter(server.api, call.caller) as waiter:
            waiter.watch(prefix, prefix_range_end(prefix), revision + 1)
            while elected is None:
                events = await waiter.events()
                elected = next((items for kind, items, _ in events if kind == PUT_EVENT), None)
        revision = elected[2]
    yield elected, revision
    async with EventWaiter(server.api, call.caller) as waiter:
        waiter.watch(elected[0], b"", revision + 1)
        while True:
            for kind, items, _ in await waiter.events():
                if kind != PUT_EVENT:
                    return
                yield items, items[2]


def _leader_of(request: Any) -> pb.LeaderKey:
    """The leader key of a request. Raises RpcError if it is missing."""
    if not request.HasField("leader"):
        raise RpcError(*recipes.LEADER_MISSING)
    key: pb.LeaderKey = request.leader
    return key
