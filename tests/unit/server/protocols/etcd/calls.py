"""An EtcdServer on a member that the test drives step by step, and fakes that record responses."""

import asyncio
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from google.protobuf.message import Message

from raftkv.common.limits import Limits
from raftkv.server.api.local import LocalApi
from raftkv.server.api.status import MemberStatus
from raftkv.server.protocols.etcd.handlers import Reply, RpcHandler
from raftkv.server.protocols.etcd.server import EtcdServer, Procedure
from raftkv.server.protocols.etcd.services import PROCEDURES
from raftkv.server.protocols.etcd.translate.long_ranges import LongRange, protobuf_parts
from raftkv.server.replica.service import Service
from raftkv.server.store.leases.leases import Leases
from raftkv.server.store.mvcc.hashing import ContentHash
from raftkv.wire.etcd import rpc_pb2 as rpc
from raftkv.wire.etcd.statuses import Status
from raftkv.wire.identity import ANONYMOUS, Caller
from tests.support.waiting import eventually
from tests.unit.server.replica.minicluster import Member, MiniCluster

CLUSTER_ID = 77


class RigView:
    """The status view of a member of a MiniCluster."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.closing = asyncio.Event()

    @property
    def header_ids(self) -> tuple[int, int, int]:
        return CLUSTER_ID, self._member.raft.node_id, self._member.raft.term

    @property
    def revision(self) -> int:
        return self._member.storage.store.revision

    @property
    def leases(self) -> Leases:
        return self._member.storage.store.leases

    @property
    def knows_leader(self) -> bool:
        return self._member.raft.leader != 0

    client_scheme = peer_scheme = "http"

    def status(self) -> dict[str, Any]:
        return {}

    def facts(self) -> MemberStatus:
        raft, store = self._member.raft, self._member.storage.store
        return MemberStatus(
            cluster_id=CLUSTER_ID,
            leader=raft.leader,
            term=raft.term,
            commit_index=raft.commit_index,
            applied_index=store.applied_index,
            revision=store.revision,
            compact_revision=store.compact_revision,
            is_leader=raft.is_leader,
            is_learner=False,
            takes_writes=True,
            digest=store.digest,
            db_size_bytes=4096,
            db_size_in_use_bytes=2048,
            quota_bytes=1 << 30,
            alarms=store.cluster.all_alarms(),
            downgrade_target=store.cluster.downgrade,
            errors=[],
        )

    def member_records(self) -> list[dict[str, Any]]:
        voters = self._member.raft.configuration.voters
        return [record | {"voter": record["id"] in voters} for record in self._member.storage.store.members()]

    async def hash_content(self, revision: int) -> ContentHash:
        hashing = self._member.storage.store.content_hash(revision)
        while not hashing.step():
            pass
        return hashing


class RigParts:
    """The parts that a LocalApi takes from its member. The member's turns are the test's `settle`."""

    cluster_name = "mini"
    backups = defragmentation = None
    authenticator = SimpleNamespace(
        caller_of_certificate=lambda name: ANONYMOUS, look_up=lambda token, found: found(ANONYMOUS)
    )

    def __init__(self, cluster: MiniCluster, service: Service) -> None:
        self.service = service
        self._cluster = cluster
        self._is_awake = False
        cluster.on_message = self._wake
        for member in cluster.members.values():
            member.service.run_queue.wake = self._wake

    def _wake(self) -> None:
        if not self._is_awake:
            try:
                asyncio.get_running_loop().call_soon(self._settle)
                self._is_awake = True
            except RuntimeError:
                pass  # no loop: the test settles

    def _settle(self) -> None:
        self._cluster.settle()
        self._is_awake = False


def etcd_server_of(cluster: MiniCluster, member: Member) -> EtcdServer:
    return EtcdServer(LocalApi(RigParts(cluster, member.service), RigView(member), None, 7_000))


class ServerRig:
    """A MiniCluster with the EtcdServer of its leader, or of another member."""

    def __init__(self, limits: Limits | None = None, *, size: int = 1) -> None:
        self.limits = limits or Limits()
        self.cluster = MiniCluster(limits, size=size)
        self.leader = self.cluster.elect()
        self.server = self.of(self.leader)

    def of(self, member: Member) -> EtcdServer:
        """The EtcdServer of that member."""
        return etcd_server_of(self.cluster, member)


class RecordingCall:
    """An RpcCall that keeps what the procedure answers."""

    def __init__(
        self, metadata: Mapping[str, str] | None = None, *, caller: Caller = ANONYMOUS, timeout_ms: int = 0
    ) -> None:
        self.metadata = metadata or {}
        self.caller = caller
        self.timeout_ms = timeout_ms
        self.takes_messages = True
        self.replies: list[Reply] = []
        self.ended: list[Status | None] = []

    def reply(self, message: Reply) -> None:
        self.replies.append(message)

    def end(self, status: Status | None = None) -> None:
        self.ended.append(status)


class RecordingWriter:
    """A ResponseWriter that records the responses."""

    def __init__(self) -> None:
        self.takes_answers = True
        self.responses: dict[int, Any] = {}
        self.failures: dict[int, Status] = {}
        self.batches = 0

    def on_response(self, tag: int, response: Any) -> None:
        assert tag not in self.responses, "answered once"
        self.responses[tag] = response

    def on_long_range(self, tag: int, long_range: LongRange) -> None:
        self.on_response(tag, rpc.RangeResponse.FromString(b"".join(protobuf_parts(long_range))))

    def on_parts(self, tag: int, parts: list[bytes]) -> None:
        self.on_response(tag, b"".join(parts))

    def on_failure(self, tag: int, status: Status) -> None:
        assert tag not in self.failures, "answered once"
        self.failures[tag] = status

    def on_batch_end(self) -> None:
        self.batches += 1


async def unary(server: EtcdServer, path: str, request: Message, caller: Caller = ANONYMOUS) -> Any:
    """The response of a procedure with one, or the status that it was refused with."""
    call, _ = opened(server, path, request, caller)
    await eventually(lambda: call.ended, interval_s=0)
    (status,) = call.ended
    return call.replies[0] if status is None else status


def opened(
    server: EtcdServer, path: str, request: Message, caller: Caller = ANONYMOUS
) -> tuple[RecordingCall, RpcHandler]:
    """A procedure that has got its request."""
    procedure = PROCEDURES[path]
    assert isinstance(procedure, Procedure), "not a single command"
    call = RecordingCall(caller=caller)
    # As in a connection, the call keeps its receiver. The garbage collector could otherwise stop the waiting task.
    receiver = call.receiver = procedure.open(server, call)
    receiver.on_message(request)
    receiver.on_half_close()
    return call, receiver
