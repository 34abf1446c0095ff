"""All methods of the etcd API, by their path in gRPC and by their path in the JSON gateway.

A Method translates to a single command, which goes to a CommandBatcher. A Procedure is any other RPC; each of its calls
gets its own handler. The .proto files define the message types of each RPC, and which side streams.
"""

from functools import partial
from typing import Any, Final

from raftkv.server.protocols.etcd import (
    auth,
    cluster,
    election,
    health,
    keepalive,
    lock,
    maintenance,
    range_stream,
    watch,
)
from raftkv.server.protocols.etcd.coroutine_handlers import server_streaming, unary
from raftkv.server.protocols.etcd.reflection import Reflection
from raftkv.server.protocols.etcd.rpc_stats import UNARY
from raftkv.server.protocols.etcd.server import Procedure
from raftkv.server.protocols.etcd.translate.auth import AUTH_METHODS
from raftkv.server.protocols.etcd.translate.methods import METHODS, Method, describe
from raftkv.wire.etcd import reflection_pb2, reflection_v1alpha_pb2


def _procedure(path: str, handler: Any, *gateway: str) -> Procedure:
    """Describe one procedure.

    `handler` is an RpcHandler if the client streams, a generator if only the server streams, and otherwise a coroutine.
    """
    request, response, described = describe(path)
    if not described.client_streaming:
        handler = server_streaming(handler) if described.server_streaming else unary(handler)
    return Procedure(path, gateway, request, response, handler, described.client_streaming, described.server_streaming)


_OPENED: Final = (
    _procedure("/etcdserverpb.KV/RangeStream", range_stream.range_stream),
    _procedure("/etcdserverpb.Watch/Watch", watch.WatchStream, "/watch"),
    _procedure("/etcdserverpb.Lease/LeaseKeepAlive", keepalive.KeepAliveStream, "/lease/keepalive"),
    _procedure("/etcdserverpb.Cluster/MemberAdd", cluster.member_add, "/cluster/member/add"),
    _procedure("/etcdserverpb.Cluster/MemberRemove", cluster.member_remove, "/cluster/member/remove"),
    _procedure("/etcdserverpb.Cluster/MemberUpdate", cluster.member_update, "/cluster/member/update"),
    _procedure("/etcdserverpb.Cluster/MemberList", cluster.member_list, "/cluster/member/list"),
    _procedure("/etcdserverpb.Cluster/MemberPromote", cluster.member_promote, "/cluster/member/promote"),
    _procedure("/etcdserverpb.Maintenance/Alarm", maintenance.alarm, "/maintenance/alarm"),
    _procedure("/etcdserverpb.Maintenance/Status", maintenance.status, "/maintenance/status"),
    _procedure("/etcdserverpb.Maintenance/Defragment", maintenance.defragment, "/maintenance/defragment"),
    _procedure("/etcdserverpb.Maintenance/Hash", maintenance.hash_of_everything, "/maintenance/hash"),
    _procedure("/etcdserverpb.Maintenance/HashKV", maintenance.hash_kv, "/maintenance/hashkv"),
    _procedure("/etcdserverpb.Maintenance/Snapshot", maintenance.snapshot, "/maintenance/snapshot"),
    _procedure("/etcdserverpb.Maintenance/MoveLeader", maintenance.move_leader, "/maintenance/transfer-leadership"),
    _procedure("/etcdserverpb.Maintenance/Downgrade", maintenance.downgrade, "/maintenance/downgrade"),
    _procedure("/etcdserverpb.Auth/AuthEnable", auth.enable, "/auth/enable"),
    _procedure("/etcdserverpb.Auth/Authenticate", auth.authenticate, "/auth/authenticate"),
    _procedure("/etcdserverpb.Auth/UserAdd", auth.user_add, "/auth/user/add"),
    _procedure("/etcdserverpb.Auth/UserChangePassword", auth.change_password, "/auth/user/changepw"),
    _procedure("/v3lockpb.Lock/Lock", lock.lock, "/lock/lock"),
    _procedure("/v3lockpb.Lock/Unlock", lock.unlock, "/lock/unlock"),
    _procedure("/v3electionpb.Election/Campaign", election.campaign, "/election/campaign"),
    _procedure("/v3electionpb.Election/Proclaim", election.proclaim, "/election/proclaim"),
    _procedure("/v3electionpb.Election/Leader", election.leader, "/election/leader"),
    _procedure("/v3electionpb.Election/Observe", election.observe, "/election/observe"),
    _procedure("/v3electionpb.Election/Resign", election.resign, "/election/resign"),
    _procedure("/grpc.health.v1.Health/Check", health.check),
    _procedure("/grpc.health.v1.Health/Watch", health.watch),
    _procedure("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", partial(Reflection, reflection_pb2)),
    _procedure(
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", partial(Reflection, reflection_v1alpha_pb2)
    ),
)

# LeaseKeepAlive is listed twice: as a single command in METHODS, and as a stream in _OPENED. _OPENED comes last, so the
# stream wins.
PROCEDURES: Final[dict[str, Method | Procedure]] = {
    one.path: one for table in (METHODS, AUTH_METHODS, _OPENED) for one in table
}
GATEWAY: Final[dict[str, Method | Procedure]] = {
    path: procedure for procedure in PROCEDURES.values() for path in procedure.gateway
}


def _kind(procedure: Method | Procedure) -> str:
    """Whether a method is unary or streaming, as the label value that gRPC's metrics use."""
    if isinstance(procedure, Method):
        return UNARY
    kinds = {(True, True): "bidi_stream", (False, True): "server_stream", (True, False): "client_stream"}
    return kinds.get((procedure.client_streaming, procedure.server_streaming), UNARY)


KINDS: Final = {path: _kind(procedure) for path, procedure in PROCEDURES.items()}
