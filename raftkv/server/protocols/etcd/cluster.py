"""etcd's Cluster service. The leader carries out changes, whichever member receives the request.

raftkv has one peer address per member and normally adds members by name. etcd's API adds a member by its peer URL
alone, so such a member has no name until it first starts. As in etcd, this service's response headers have no revision.
"""

from typing import Any, Final, Iterable, Mapping, Sequence
from urllib.parse import urlsplit

from raftkv.errors import Internal, MemberNotFound, NotALearner, PeerAddressTaken, RaftKVError
from raftkv.server.api.status import MemberStatusView
from raftkv.server.protocols.etcd.admin_requests import authorize, authorize_audited, barrier, change_members
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.wire import builders
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import FAILED_PRECONDITION, INVALID_ARGUMENT, Status
from raftkv.wire.protocol import MEMBERS

INVALID_URLS: Final = Status(INVALID_ARGUMENT, "etcdserver: given member URLs are invalid")
TOO_MANY_LEARNERS: Final = Status(FAILED_PRECONDITION, "etcdserver: too many learner members in cluster")
LEARNERS_MAX: Final = 1  # This is etcd's default limit on the number of learners.
_SCHEMES: Final = ("http", "https")
_PORT_MAX: Final = 65_535


def peer_address(peer_urls: Sequence[str]) -> str | None:
    """HOST:PORT from the peer URL of a member; None unless there is exactly one URL, and it is valid.

    etcd accepts several peer URLs, but raftkv does not.
    """
    if len(peer_urls) != 1:
        return None
    try:
        parts = urlsplit(peer_urls[0].strip())
        port = parts.port
    except ValueError:
        return None
    host = parts.hostname
    if parts.scheme not in _SCHEMES or not host or port is None or not 0 < port <= _PORT_MAX:
        return None
    if parts.path or parts.query or parts.fragment or "@" in parts.netloc or not host.isprintable() or " " in host:
        return None
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def urls(scheme: str, address: str) -> list[str]:
    """The URLs of one address; none if the address is not known."""
    return [f"{scheme}://{address}"] if address else []


def is_learner(row: Mapping[str, Any]) -> bool:
    """Whether etcd's API shows the member as a learner.

    A learner that raftkv will promote automatically is shown as a voter. In etcd, a learner stays a learner until a
    client promotes it.
    """
    return not row["voter"] and not row["wants_vote"]


def member_messages(rows: Iterable[Mapping[str, Any]], view: MemberStatusView) -> list[rpc.Member]:
    """The members, sorted by id.

    A member without a recorded software version has never started. As in etcd, it is shown without a name.
    """
    return [
        rpc.Member(
            ID=row["id"],
            name=row["name"] if row["version"] else "",
            peerURLs=urls(view.peer_scheme, row["peer_address"]),
            clientURLs=urls(view.client_scheme, row["address"]) if row["version"] else [],
            isLearner=is_learner(row),
        )
        for row in sorted(rows, key=lambda row: row["id"])
    ]


async def member_add(server: EtcdServer, call: RpcCall, request: rpc.MemberAddRequest) -> rpc.MemberAddResponse:
    """Add a member by its peer URL. The member has no name until a process starts at that URL and joins."""
    address = _address(request.peerURLs)
    new_member = builders.new_member("", address, learner=request.isLearner)
    authorize_audited(server, builders.change_members({"add": [new_member]}), call.caller)
    if request.isLearner:
        await barrier(server)
        members = server.api.view.member_records()
        if any(member["peer_address"] == address for member in members):
            raise PeerAddressTaken()
        if sum(map(is_learner, members)) >= LEARNERS_MAX:
            raise RpcError(*TOO_MANY_LEARNERS)
    changed = await _change(server, call, {"add": [new_member]}, PeerAddressTaken)
    added = next(member for member in changed if peer_address(member.peerURLs) == address)
    return rpc.MemberAddResponse(header=server.header(0), member=added, members=changed)


async def member_remove(
    server: EtcdServer, call: RpcCall, request: rpc.MemberRemoveRequest
) -> rpc.MemberRemoveResponse:
    members = await _change(server, call, {"remove": [str(request.ID)]}, MemberNotFound)
    return rpc.MemberRemoveResponse(header=server.header(0), members=members)


async def member_update(
    server: EtcdServer, call: RpcCall, request: rpc.MemberUpdateRequest
) -> rpc.MemberUpdateResponse:
    """Change the peer address of a member. The address that a running member announces to its peers overrides it."""
    mapping = {"move": [[str(request.ID), _address(request.peerURLs)]]}
    # `_change` expects the error type with which a retry fails if an earlier attempt succeeded. An address change is
    # idempotent and has no such error, so `Internal` is only a placeholder.
    members = await _change(server, call, mapping, Internal)
    return rpc.MemberUpdateResponse(header=server.header(0), members=members)


async def member_promote(
    server: EtcdServer, call: RpcCall, request: rpc.MemberPromoteRequest
) -> rpc.MemberPromoteResponse:
    members = await _change(server, call, {"promote": [str(request.ID)]}, NotALearner)
    return rpc.MemberPromoteResponse(header=server.header(0), members=members)


async def _change(server: EtcdServer, call: RpcCall, mapping: Any, done_if: type[RaftKVError]) -> list[rpc.Member]:
    """Change the membership; returns the members after the change."""
    answer = await change_members(server, call, mapping, done_if)
    return member_messages(server.api.view.member_records() if answer is None else answer["members"], server.api.view)


async def member_list(server: EtcdServer, call: RpcCall, request: rpc.MemberListRequest) -> rpc.MemberListResponse:
    authorize(server, [MEMBERS], call.caller)
    if request.linearizable:
        await barrier(server, call.timeout_ms)
    listed = member_messages(server.api.view.member_records(), server.api.view)
    return rpc.MemberListResponse(header=server.header(0), members=listed)


def _address(peer_urls: Any) -> str:
    """HOST:PORT from a request's peer URLs. Raises RpcError unless there is exactly one URL, and it is valid."""
    address = peer_address(peer_urls)
    if address is None:
        raise RpcError(*INVALID_URLS)
    return address
