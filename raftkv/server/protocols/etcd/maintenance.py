"""etcd's Maintenance service: status, alarms, downgrades, hashes, leadership transfer, defragmentation, backups."""

import re
from typing import AsyncGenerator, Final

from raftkv.server.api.status import MemberStatus
from raftkv.server.protocols.etcd.admin_requests import admin_request, authorize, authorize_audited, barrier
from raftkv.server.protocols.etcd.cluster import is_learner
from raftkv.server.protocols.etcd.handlers import RpcCall, RpcError
from raftkv.server.protocols.etcd.server import EtcdServer
from raftkv.server.protocols.etcd.translate.responses import HeaderIds, header
from raftkv.server.protocols.etcd.translate.snapshots import SnapshotStream
from raftkv.wire import builders
from raftkv.wire.alarms import ALARM_KINDS
from raftkv.wire.backup import TRAILER_BYTES, trailer
from raftkv.wire.commands import DOWNGRADE
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import FAILED_PRECONDITION, INVALID_ARGUMENT, Status
from raftkv.wire.etcd.versions import CLUSTER_MINOR_VERSION, CLUSTER_VERSION, SERVER_VERSION, STORAGE_VERSION
from raftkv.wire.protocol import BACKUP_OPEN, BACKUP_WAIT, DEFRAGMENT, MOVE_LEADER, STATUS

NOT_LEADER: Final = Status(FAILED_PRECONDITION, "etcdserver: not leader")
BAD_TRANSFEREE: Final = Status(FAILED_PRECONDITION, "etcdserver: bad leader transferee")
WRONG_FORMAT: Final = Status(INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
INVALID_TARGET: Final = Status(INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
DOWNGRADE_RUNS: Final = Status(FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress")
NO_DOWNGRADE: Final = Status(FAILED_PRECONDITION, "etcdserver: no inflight downgrade job")
UNKNOWN_ACTION: Final = Status(INVALID_ARGUMENT, "etcdserver: unknown action")
UNKNOWN_ALARM: Final = Status(INVALID_ARGUMENT, "etcdserver: unknown alarm")

_VERSION: Final = re.compile(
    r"(0|[1-9]\d*)\.(0|[1-9]\d*)(?:\.(?:0|[1-9]\d*)(?:-[0-9A-Za-z.-]+)?(?:\+[0-9A-Za-z.-]+)?)?\Z"
)


def status_response(status: MemberStatus, ids: HeaderIds) -> rpc.StatusResponse:
    """Build the Status response. Its `errors` field lists etcd's errors first, then those that only raftkv has."""
    errors = [] if status.leader else ["etcdserver: no leader"]
    errors += [alarm_text(number, kind) for number, kind in status.alarms]
    return rpc.StatusResponse(
        header=header(ids, status.revision),
        version=SERVER_VERSION,
        dbSize=status.db_size_bytes,
        dbSizeInUse=status.db_size_in_use_bytes,
        dbSizeQuota=status.quota_bytes,
        leader=status.leader,
        raftIndex=status.commit_index,
        raftTerm=status.term,
        raftAppliedIndex=status.applied_index,
        isLearner=status.is_learner,
        errors=[*errors, *status.errors],
        storageVersion=STORAGE_VERSION,
        downgradeInfo=rpc.DowngradeInfo(enabled=bool(status.downgrade_target), targetVersion=status.downgrade_target),
    )


def alarm_text(number: int, kind: int) -> str:
    """Format an alarm as etcd prints its protobuf message: a member id of 0 is left out, and a space ends the text."""
    return (f"memberID:{number} " if number else "") + f"alarm:{rpc.AlarmType.Name(kind)} "


def downgrade_refusal(version: str) -> Status | None:
    """Why the cluster cannot be downgraded to this version; None if it can.

    The target must be one minor version lower.
    """
    if (found := _VERSION.match(version)) is None:
        return WRONG_FORMAT
    major, minor = map(int, CLUSTER_VERSION.split(".")[:2])
    return None if (int(found[1]), int(found[2])) == (major, minor - 1) else INVALID_TARGET


def downgrade_target(version: str) -> str:
    """A downgrade's target version as it is stored and shown, with the patch number set to 0."""
    return ".".join((*version.split(".")[:2], "0"))


_READ_EVERYTHING: Final = [BACKUP_OPEN]  # a hash covers all data, so it needs the permission for a backup
# A hash of 0 is reported as this value, because the JSON gateway omits fields that are 0. etcd does not report 0 for an
# empty store either.
HASH_OF_NOTHING: Final = 1
PIECE_BYTES: Final = 256 * 1024  # A backup is streamed in pieces of this size. Hashing one takes far less than 1 ms.


async def status(server: EtcdServer, call: RpcCall, request: rpc.StatusRequest) -> rpc.StatusResponse:
    """Report this member's own view of its status. This works even without a leader."""
    authorize(server, [STATUS], call.caller)
    return status_response(server.api.view.facts(), server.header_ids())


async def alarm(server: EtcdServer, call: RpcCall, request: rpc.AlarmRequest) -> rpc.AlarmResponse:
    action, kind = request.action, int(request.alarm)
    command = builders.alarm(request.memberID, kind, is_on=action == rpc.AlarmRequest.ACTIVATE)
    authorize_audited(server, [STATUS] if action == rpc.AlarmRequest.GET else command, call.caller)
    revision, alarms = None, []
    if action == rpc.AlarmRequest.GET:
        await barrier(server, call.timeout_ms)
        alarms = [item for item in server.api.view.facts().alarms if kind in (rpc.NONE, item[1])]
    elif action not in (rpc.AlarmRequest.ACTIVATE, rpc.AlarmRequest.DEACTIVATE):
        raise RpcError(*UNKNOWN_ACTION)
    elif kind == rpc.NONE:
        await barrier(server, call.timeout_ms)
    elif kind not in ALARM_KINDS:  # etcd itself crashes on an unknown alarm type.
        raise RpcError(*UNKNOWN_ALARM)
    else:
        _, revision, alarms = await server.api.execute(command, call.caller, call.timeout_ms)
    raised = [rpc.AlarmMember(memberID=number, alarm=rpc.AlarmType.Name(its_kind)) for number, its_kind in alarms]
    return rpc.AlarmResponse(header=server.header(revision), alarms=raised)


async def downgrade(server: EtcdServer, call: RpcCall, request: rpc.DowngradeRequest) -> rpc.DowngradeResponse:
    """Record the target version of a downgrade. Nothing else happens, because that version is one of etcd."""
    action = request.action
    authorize_audited(server, [DOWNGRADE, 0, request.version], call.caller)
    if action == rpc.DowngradeRequest.CANCEL:
        _, revision, changed = await server.api.execute(builders.downgrade(""), call.caller, call.timeout_ms)
        if not changed:
            raise RpcError(*NO_DOWNGRADE)
    elif action in (rpc.DowngradeRequest.VALIDATE, rpc.DowngradeRequest.ENABLE):
        refusal = downgrade_refusal(request.version)
        if refusal is not None:
            raise RpcError(*refusal)
        await barrier(server, call.timeout_ms)
        revision, changed = server.api.view.revision, not server.api.view.facts().downgrade_target
        if action == rpc.DowngradeRequest.ENABLE and changed:
            command = builders.downgrade(downgrade_target(request.version))
            _, revision, changed = await server.api.execute(command, call.caller, call.timeout_ms)
        if not changed:
            raise RpcError(*DOWNGRADE_RUNS)
    else:
        raise RpcError(*UNKNOWN_ACTION)
    return rpc.DowngradeResponse(header=server.header(revision), version=CLUSTER_MINOR_VERSION)


async def defragment(server: EtcdServer, call: RpcCall, request: rpc.DefragmentRequest) -> rpc.DefragmentResponse:
    """Defragment the store of this member, which continues to serve."""
    await admin_request(server, [DEFRAGMENT], call.caller)
    return rpc.DefragmentResponse()


async def hash_of_everything(server: EtcdServer, call: RpcCall, request: rpc.HashRequest) -> rpc.HashResponse:
    """The running digest of all applied entries. It is equal on members with the same applied index."""
    authorize(server, _READ_EVERYTHING, call.caller)
    return rpc.HashResponse(header=server.header(), hash=server.api.view.facts().digest)


async def hash_kv(server: EtcdServer, call: RpcCall, request: rpc.HashKVRequest) -> rpc.HashKVResponse:
    authorize(server, _READ_EVERYTHING, call.caller)
    made = await server.api.view.hash_content(request.revision)
    return rpc.HashKVResponse(
        header=server.header(),
        hash=made.checksum or HASH_OF_NOTHING,
        compact_revision=made.compact_revision,
        hash_revision=made.revision,
    )


async def move_leader(server: EtcdServer, call: RpcCall, request: rpc.MoveLeaderRequest) -> rpc.MoveLeaderResponse:
    authorize_audited(server, [MOVE_LEADER, str(request.targetID)], call.caller)
    facts = server.api.view.facts()
    if not facts.is_leader:
        raise RpcError(*NOT_LEADER)
    if not any(row["id"] == request.targetID and not is_learner(row) for row in server.api.view.member_records()):
        raise RpcError(*BAD_TRANSFEREE)
    await admin_request(server, builders.move_leader(str(request.targetID)), call.caller)
    return rpc.MoveLeaderResponse()


async def snapshot(
    server: EtcdServer, call: RpcCall, request: rpc.SnapshotRequest
) -> AsyncGenerator[rpc.SnapshotResponse]:
    """Stream a backup, once a quorum has confirmed that this member is current.

    The stream pauses while the client is not reading its responses.
    """
    authorize_audited(server, [BACKUP_OPEN], call.caller)
    # BACKUP_OPEN is refused during an election. The read barrier waits until any election is over.
    await barrier(server, call.timeout_ms)
    _, made = await admin_request(server, [BACKUP_OPEN, {}], call.caller, is_long=True)
    try:
        while "size_bytes" not in made:
            _, made = await admin_request(server, [BACKUP_WAIT, made["id"]], call.caller, is_long=True)
        stream = SnapshotStream(made["size_bytes"], TRAILER_BYTES, trailer)
        for offset in range(0, made["size_bytes"], PIECE_BYTES):
            _, data = await admin_request(server, builders.backup_read(made["id"], offset, PIECE_BYTES), call.caller)
            for message in stream.feed(data):
                yield message
        for message in stream.finish():
            yield message
    finally:
        server.api.backups.close(made["id"])
