# generate-blocking: rewrite blocking/pinned.py
"""Calls that are meant for one particular member: status, usage, defragmentation, and the requests of a backup.

Behind a load balancer, an address leads to another member at each connect. So a member is sought with new connections,
and is then asked on the connection that has reached it.
"""

from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import AsyncIterator, Awaitable, Callable, Sequence, TypeAlias

from raftkv.client.engine import AsyncEngine, Status
from raftkv.client.sansio.retry import STALE_READ
from raftkv.client.sansio.status_collector import CONNECTIONS_PER_MEMBER, StatusCollector, is_of_other_cluster
from raftkv.common.units import NO_NODE, NodeId
from raftkv.errors import RaftKVError, Unreachable
from raftkv.wire import causes
from raftkv.wire.commands import Answer, Command
from raftkv.wire.protocol import PING, STATUS
from raftkv.wire.status import StatusRow

AsyncAsk: TypeAlias = Callable[[Command, float | None], Awaitable[Answer]]
"""Sends a command to one member, given a timeout in seconds."""


async def ask(engine: AsyncEngine[object], address: str, command: Command, timeout_s: float | None) -> Answer:
    """Like `engine.ask`, but it also works as the first call on a slow network."""
    try:
        return await engine.ask(address, command, timeout_s)
    except RaftKVError as error:
        if not await _proves_far(engine, [address], [error], timeout_s):
            raise
    return await engine.ask(address, command, timeout_s)


async def ask_status(engine: AsyncEngine[object], addresses: Sequence[str], timeout_s: float | None) -> list[Status]:
    """Like `engine.ask_status`, but it also works as the first call on a slow network."""
    replies = await engine.ask_status(addresses, timeout_s)
    if await _proves_far(engine, addresses, replies, timeout_s):
        return await engine.ask_status(addresses, timeout_s)
    return replies


async def _proves_far(
    engine: AsyncEngine[object], addresses: Sequence[str], replies: Sequence[Status], timeout_s: float | None
) -> bool:
    """Whether these addresses deserve a second attempt, because the first was too short for the network.

    Until some member has answered, a silent member and a far one look alike. An ordinary call tells them apart: its
    attempts grow, and its handshake measures the network.
    """
    view, options = engine.cluster_view, engine.options
    found = [cause for reply in replies if isinstance(reply, RaftKVError) for cause in causes.causes_of_call(reply)]
    if view.was_reached or causes.TIMED_OUT not in found:
        return False
    # The hour that a defragmentation may take is not meant for connecting.
    left_s = (options.timeout_s if timeout_s is None else min(timeout_s, options.timeout_s)) - options.attempt_timeout_s
    if left_s > 0:
        with suppress(RaftKVError):
            await engine.bind()([PING], STALE_READ, left_s)
    return view.network_s() > options.attempt_timeout_s or any(map(view.member_at, addresses))


async def collect_status(engine: AsyncEngine[object], timeout_s: float | None) -> list[StatusRow]:
    """One row for each member. `timeout_s` limits the wait for a member, and the search behind balancers."""
    collector = StatusCollector(engine.cluster_view)
    while addresses := collector.next_addresses():
        for address, reply in zip(addresses, await ask_status(engine, addresses, timeout_s), strict=True):
            collector.add(address, reply)
    deadline = monotonic() + (engine.options.timeout_s if timeout_s is None else timeout_s)
    while (left_s := deadline - monotonic()) > 0 and (address := collector.next_balancer()):
        async with engine.separate() as separate:
            (reply,) = await separate.ask_status([address], left_s)
        if not isinstance(reply, RaftKVError) or is_of_other_cluster(reply):
            collector.add(address, reply)
    return collector.rows()


@asynccontextmanager
async def connect(engine: AsyncEngine[object], address: str) -> AsyncIterator[AsyncAsk]:
    """Yield a function that asks the member to which a new connection leads. It never returns another's answer."""
    member_id = NO_NODE

    async def ask_same(command: Command, timeout_s: float | None) -> Answer:
        nonlocal member_id
        check_member()
        try:
            return await ask(separate, address, command, timeout_s)
        finally:
            check_member()  # the dispatcher replaces a lost connection by itself
            member_id = separate.cluster_view.member_at(address)

    def check_member() -> None:
        if member_id not in (NO_NODE, separate.cluster_view.member_at(address)):
            raise Unreachable(f"the connection to {address} was lost, and the next one has led to another member")

    async with engine.separate() as separate:
        yield ask_same


async def ask_member(
    engine: AsyncEngine[object], address: str, member_id: NodeId, command: Command, timeout_s: float | None
) -> Answer:
    """Connect to a balancer until it leads to this member, and send the command. Raises RaftKVError."""
    connections = CONNECTIONS_PER_MEMBER * len(engine.cluster_view.members)
    for _ in range(connections):
        async with connect(engine, address) as ask_same:
            try:
                status = (await ask_same([STATUS], None))[1]
            except Unreachable:
                continue  # the balancer may have chosen a member that is down
            if status["id"] == member_id:
                return await ask_same(command, timeout_s)
    raise Unreachable(f"none of {connections} connections to {address} has led to this member")
