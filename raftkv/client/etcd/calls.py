"""The program (rpcs.py) of each command. Reads, leases and members are here; see also writes.py and users.py.

`program` is the entry point. A command that etcd cannot execute is refused with the reason; docs/reference/client.md
lists those commands. In the programs, `again` means that an earlier attempt got no answer and may have been applied.
"""

import sys
from time import monotonic
from typing import Any, Callable, Final

from raftkv.client.etcd import rpcs, users
from raftkv.client.etcd.idempotency import EtcdSessions, draw_lease_id, is_session
from raftkv.client.etcd.messages import kv_items, range_items, range_kvs, range_request, read
from raftkv.client.etcd.retry import Uncertain
from raftkv.client.etcd.rpcs import Program, Rpc, Steps
from raftkv.client.etcd.writes import is_write_of_keys, write
from raftkv.errors import (
    Compacted,
    LeaseExists,
    LeaseNotFound,
    MemberNotFound,
    PermissionDenied,
    TransferRefused,
    Unsupported,
)
from raftkv.wire.commands import (
    COMPACT,
    GET,
    KEYS_ONLY,
    LEASE_GRANT,
    LEASE_REVOKE,
    LEASE_TTL,
    LEASES,
    OK,
    RANGE,
    READ_TXN,
    SERIALIZABLE,
    SORT_NONE,
    TXN,
    WITH_KEYS,
    Command,
)
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.layouts import (
    CompactCommand,
    GetCommand,
    KeepAliveCommand,
    LeaseGrantCommand,
    LeaseRevokeCommand,
    LeaseTtlCommand,
    RangeCommand,
    view,
)
from raftkv.wire.pools import POOL_READS, POOL_WRITES
from raftkv.wire.protocol import (
    BACKUP_OPEN,
    CHANGE_MEMBERS,
    DEFRAGMENT,
    KEEP_ALIVE,
    MEMBERS,
    MOVE_LEADER,
    PING,
    STATUS,
)

NO_POOLS: Final = (
    "pools are scheduled inside raftkv's own state machine, by its replicated clock: an etcd cluster has neither; "
    "use a raftkv cluster"
)
# The pages of `_list_keys`. The size of each page's values decides how many keys the next page has.
FIRST_PAGE_KEYS: Final = 32
PAGE_BYTES: Final = 4 * 1024 * 1024
PAGE_GROWTH_MAX: Final = 32  # as a factor, because later values may be larger


def program(sessions: EtcdSessions | None, command: Command, address: str, draw: Callable[[], float]) -> Program:
    """Return the program of a command. `address` is for commands to one particular member. Raises Unsupported."""
    if is_write_of_keys(command):
        return write(sessions, command, draw)
    kind = command[0]
    if kind == READ_TXN:
        return write(None, [TXN, 0, *command[2:]], draw)
    if kind in POOL_WRITES or kind in POOL_READS:
        raise Unsupported(NO_POOLS)
    if kind in (STATUS, DEFRAGMENT):
        return (_status if kind == STATUS else _defragment)(address)
    made = _PROGRAMS.get(kind) or users.PROGRAMS.get(kind)
    if made is None:
        what = (
            "a backup is made with `etcdctl snapshot save`" if kind == BACKUP_OPEN else "only raftkv has this command"
        )
        raise Unsupported(f"not on an etcd cluster: {what}")
    return made(command)


# Reads.


def _get(command: Command) -> Program:
    get = GetCommand(*command)
    response = yield read(rpc.RangeRequest(key=get.key, serializable=bool(get.flags & SERIALIZABLE)))
    return [OK, response.header.revision, kv_items(response.kvs[0]) if response.kvs else None]


def _range(command: Command) -> Program:
    asked, request = view(RangeCommand, command), range_request(command)
    if asked.flags & KEYS_ONLY and asked.sort_order == SORT_NONE:
        return (yield from _list_keys(command, request))
    response = yield read(request)
    return [OK, *range_items(command, response, response.header.revision)]


def _list_keys(command: Command, request: Any) -> Program:
    """Read a range with KEYS_ONLY in pages, all at one revision.

    etcd also sends the values (see `range_request`), which the caller does not expect to cost anything. In one
    response, they could fill the memory, or take longer than an attempt may.
    """
    limit = request.limit or sys.maxsize
    request.limit = min(limit, FIRST_PAGE_KEYS)
    response = yield read(request)
    revision, count, kvs = response.header.revision, response.count, range_kvs(command, response)
    request.revision = request.revision or revision
    while response.more and len(kvs) < limit:
        fitting_keys = max(1, len(response.kvs) * PAGE_BYTES // response.ByteSize())
        request.limit = min(limit - len(kvs), fitting_keys, PAGE_GROWTH_MAX * request.limit)
        request.key = response.kvs[-1].key + b"\0"
        response = yield read(request)
        kvs += range_kvs(command, response)
    return [OK, revision, kvs, response.more, count]  # RangeAnswer


def _ping(command: Command) -> Program:
    yield Rpc(rpcs.STATUS, rpc.StatusRequest(), safe=True, leaderless=True)
    return [OK]


def _compact(command: Command) -> Program:
    request = rpc.CompactionRequest(revision=CompactCommand(*command).revision)
    again = False
    while True:
        try:
            response = yield Rpc(rpcs.COMPACT, request, safe=False)
            return [OK, response.header.revision]
        except Uncertain:
            again = True
        except Compacted:
            if not again:
                raise
            # The unanswered attempt has probably done the compaction. This read only fetches the current revision.
            response = yield read(rpc.RangeRequest(key=b"\0", limit=1))
            return [OK, response.header.revision]


# Leases.


def _lease_grant(command: Command) -> Program:
    """Grant a lease. The TTL is rounded up, because etcd counts whole seconds.

    The client chooses the id, so that a retry finds the lease that the first attempt has granted.
    """
    grant = LeaseGrantCommand(*command)
    lease_id = grant.lease or draw_lease_id()
    request = rpc.LeaseGrantRequest(ID=lease_id, TTL=max(1, -(-grant.ttl_ms // 1000)))
    again = False
    while True:
        try:
            response = yield Rpc(rpcs.LEASE_GRANT, request, safe=False)
            return [OK, response.header.revision, response.ID, response.TTL * 1000]  # LeaseGrantAnswer
        except Uncertain:
            again = True
        except LeaseExists as error:
            if not again or grant.lease:
                error.may_have_happened = again  # the first attempt or another client may have granted it
                raise
            found = yield Rpc(rpcs.LEASE_TTL, rpc.LeaseTimeToLiveRequest(ID=lease_id), safe=True)
            return [OK, found.header.revision, lease_id, found.grantedTTL * 1000]  # LeaseGrantAnswer


def _lease_revoke(command: Command) -> Program:
    """Revoke a lease.

    etcd does not report how many keys it deleted. So the lease's keys are counted just before, if the user may read
    them.
    """
    lease_id = LeaseRevokeCommand(*command).lease
    try:
        found = yield Rpc(rpcs.LEASE_TTL, rpc.LeaseTimeToLiveRequest(ID=lease_id, keys=True), safe=True)
    except PermissionDenied:
        found = yield Rpc(rpcs.LEASE_TTL, rpc.LeaseTimeToLiveRequest(ID=lease_id), safe=True)
    again = False
    while True:
        try:
            response = yield Rpc(rpcs.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease_id), safe=False)
            return [OK, response.header.revision, len(found.keys)]
        except Uncertain:
            again = True
        except LeaseNotFound:
            if not again:
                raise
            return [OK, found.header.revision, len(found.keys)]


def _keep_alive(command: Command) -> Program:
    renewal = KeepAliveCommand(*command)
    requests = [rpc.LeaseKeepAliveRequest(ID=lease_id) for lease_id in renewal.leases]
    responses = yield Rpc(rpcs.LEASE_KEEP_ALIVE, requests, safe=True, streams=True)
    ttls = {response.ID: max(0, response.TTL) * 1000 for response in responses}
    return [OK, responses[-1].header.revision, [ttls.get(lease_id, 0) for lease_id in renewal.leases]]


def _lease_ttl(command: Command) -> Program:
    asked = LeaseTtlCommand(*command)
    request = rpc.LeaseTimeToLiveRequest(ID=asked.lease, keys=bool(asked.flags & WITH_KEYS))
    response = yield Rpc(rpcs.LEASE_TTL, request, safe=True)
    remaining_ms = -1 if response.TTL < 0 else response.TTL * 1000
    # LeaseTtlAnswer
    return [OK, response.header.revision, remaining_ms, response.grantedTTL * 1000, sorted(response.keys)]


def _leases(command: Command) -> Program:
    response = yield Rpc(rpcs.LEASES, rpc.LeaseLeasesRequest(), safe=True)
    return [OK, response.header.revision, [lease.ID for lease in response.leases if not is_session(lease.ID)]]


# Members.


def _host_port(urls: Any) -> str:
    return str(urls[0]).partition("://")[2].rstrip("/") if urls else ""


def _member_list() -> Steps:
    response = yield Rpc(rpcs.MEMBER_LIST, rpc.MemberListRequest(linearizable=False), safe=True, leaderless=True)
    return list(response.members)


def _named(members: list[Any], name: str) -> Any:
    """Return the member with this name or id. On etcd, a member has no name until it has started.

    Raises MemberNotFound.
    """
    by_name = {str(member.ID): member for member in members} | {member.name: member for member in members}
    if not name or name not in by_name:
        raise MemberNotFound(f"there is no member {name!r}")
    return by_name[name]


def _members(command: Command) -> Program:
    members = yield from _member_list()
    return [OK, [_member(member) for member in members]]


def _member(member: Any) -> dict[str, Any]:
    return {
        "id": member.ID,
        "name": member.name,
        "address": _host_port(member.clientURLs),
        "peer_address": _host_port(member.peerURLs),
        "voter": not member.isLearner,
        "learner": member.isLearner,
    }


def _change_members(command: Command) -> Program:
    wanted = command[1]
    if wanted["demote"] or wanted["force"]:
        raise Unsupported("etcd can neither demote a member nor force a change")
    changes = [(kind, item) for kind in ("add", "promote", "remove") for item in wanted[kind]]
    if len(changes) != 1:
        raise Unsupported("etcd changes one member at a time")
    ((kind, item),) = changes
    if kind == "add":
        name, peer_address, learner, _ = item
        return (yield from _add_member(name, peer_address, learner))
    member = _named((yield from _member_list()), item)
    if kind == "promote":
        yield Rpc(rpcs.MEMBER_PROMOTE, rpc.MemberPromoteRequest(ID=member.ID), safe=False)
    else:
        yield Rpc(rpcs.MEMBER_REMOVE, rpc.MemberRemoveRequest(ID=member.ID), safe=False)
    return [OK, {"ids": {}}]


def _add_member(name: str, peer_address: str, is_learner: bool) -> Program:
    """Add a learner. Its peer URL gets the scheme of the other members, which says whether they use TLS."""
    # raftkv gives a new member its vote once it has caught up. etcd counts a new voter at once, and promotes nobody.
    if not is_learner:
        raise Unsupported(
            "etcd would give the new member a vote before it runs, which can cost the quorum: add it with "
            f"learner=True (--learner), start it, and then promote it (`raftkv member promote {name}`)"
        )
    schemes = {url.partition("://")[0] for member in (yield from _member_list()) for url in member.peerURLs}
    if len(schemes) != 1:
        raise Unsupported(
            f"the peer URLs of the members have different schemes ({', '.join(sorted(schemes))}): "
            f"write `etcdctl member add {name} --learner --peer-urls=SCHEME://{peer_address}`"
        )
    request = rpc.MemberAddRequest(peerURLs=[f"{schemes.pop()}://{peer_address}"], isLearner=True)
    response = yield Rpc(rpcs.MEMBER_ADD, request, safe=False)
    return [OK, {"ids": {name: response.member.ID}}]


def _move_leader(command: Command) -> Program:
    """Transfer leadership. Only the leader accepts the request, so it is sent to the leader's client URL."""
    members = yield from _member_list()
    status = yield Rpc(rpcs.STATUS, rpc.StatusRequest(), safe=True, leaderless=True)
    leader = next((member for member in members if status.leader == member.ID), None)
    if leader is None:
        raise TransferRefused("there is no leader")
    others = [member for member in members if member.ID != leader.ID and not member.isLearner and member.name]
    if not command[1] and not others:
        raise TransferRefused("there is no other member with a vote")
    target = _named(members, command[1]) if command[1] else others[0]
    if target.ID != leader.ID:
        request = rpc.MoveLeaderRequest(targetID=target.ID)
        yield Rpc(rpcs.MOVE_LEADER, request, safe=False, at=_host_port(leader.clientURLs))
    return [OK, {"leader": {"id": target.ID, "name": target.name, "address": _host_port(target.clientURLs)}}]


def _status(address: str) -> Program:
    status = yield Rpc(rpcs.STATUS, rpc.StatusRequest(), safe=True, at=address, leaderless=True)
    request = rpc.MemberListRequest(linearizable=False)
    listed = yield Rpc(rpcs.MEMBER_LIST, request, safe=True, at=address, leaderless=True)
    names = {member.ID: member.name for member in listed.members}
    own = status.header.member_id
    role = "leader" if own == status.leader else "learner" if status.isLearner else "follower"
    facts = {
        "name": names.get(own, ""),
        "id": own,
        "role": role,
        "term": status.raftTerm,
        "leader": names.get(status.leader, ""),
        "commit_index": status.raftIndex,
        "applied_index": status.raftAppliedIndex,
        "revision": status.header.revision,
        "db_size_bytes": status.dbSize,
        "version": f"etcd {status.version}",
        "errors": list(status.errors),
    }
    return [OK, facts]


def _defragment(address: str) -> Program:
    before = yield Rpc(rpcs.STATUS, rpc.StatusRequest(), safe=True, at=address, leaderless=True)
    began_at = monotonic()
    yield Rpc(rpcs.DEFRAGMENT, rpc.DefragmentRequest(), safe=False, at=address, leaderless=True)
    seconds = monotonic() - began_at
    after = yield Rpc(rpcs.STATUS, rpc.StatusRequest(), safe=True, at=address, leaderless=True)
    return [OK, {"before_bytes": before.dbSize, "after_bytes": after.dbSize, "seconds": seconds}]


_PROGRAMS: Final[dict[int, Callable[[Command], Program]]] = {
    GET: _get,
    RANGE: _range,
    PING: _ping,
    COMPACT: _compact,
    LEASE_GRANT: _lease_grant,
    LEASE_REVOKE: _lease_revoke,
    KEEP_ALIVE: _keep_alive,
    LEASE_TTL: _lease_ttl,
    LEASES: _leases,
    MEMBERS: _members,
    CHANGE_MEMBERS: _change_members,
    MOVE_LEADER: _move_leader,
}
