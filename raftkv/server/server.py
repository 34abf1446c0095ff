"""Builds a member and what runs on it, and starts and stops all parts in their order.

    metrics, console, /kv/KEY, job timeouts, large range reads
    client port                          the native protocol, HTTP, and etcd's API (gRPC, JSON gateway)
    LocalApi, status, reports            the interfaces through which the layers above use the member
    Member                               log, store, consensus core, service, peers

Each row is a layer, and no layer knows those above it. If it needs something from above, the server passes a function.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any, Callable, Final, Mapping, Sequence

from raftkv.common.limits import MIB
from raftkv.errors import ShuttingDown
from raftkv.server.api.local import LocalApi
from raftkv.server.api.reports import MemberReports
from raftkv.server.api.status import MemberStatusView
from raftkv.server.api.usage import Usage
from raftkv.server.config.config import DaemonConfig
from raftkv.server.console.loader import ConsoleLoader
from raftkv.server.host.memory import MemoryTrimmer, find_trim
from raftkv.server.host.memory_limits import answer_bytes_max
from raftkv.server.http_keys import HttpKeys
from raftkv.server.long_ranges import LongRanges
from raftkv.server.member.member import Member
from raftkv.server.metrics.metrics import Metrics
from raftkv.server.metrics.work_metrics import QueueGauges
from raftkv.server.protocols.budgets.answers import AnswerBudget
from raftkv.server.protocols.client_port import HTTP2, ClientPort, Refusal, build_health_port
from raftkv.server.protocols.http.auth import make_authorizer
from raftkv.server.protocols.http.cors import BrowserPolicy
from raftkv.server.protocols.http.server import build_http_server
from raftkv.server.protocols.native.connection import NativeConnection, RequestBuffers
from raftkv.server.replica.no_store import NoStore
from raftkv.server.replica.service import LEADER
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.member_file import Membership
from raftkv.server.upkeep import JobUpkeep
from raftkv.wire.settings import LimitsInForce

if TYPE_CHECKING:  # The import needs protobuf, which may be missing.
    from raftkv.server.protocols.etcd.server import EtcdServer

log = logging.getLogger("raftkv")

REQUEST_TIMEOUT_MS: Final = 5_000  # The request timeout is this plus two election timeouts, as in etcd.
# After this many election timeouts without a leader, streams that require one are closed, as in etcd.
LEADER_WAIT_ELECTION_TIMEOUTS: Final = 3


class Server:
    """One member with its ports, its console and the task that handles job timeouts. Needs a running event loop."""

    def __init__(
        self,
        config: DaemonConfig,
        membership: Membership,
        directory: DataDirectory,
        *,
        draw_ticks: Callable[[int, int], int],
        store_damage: str = "",
    ) -> None:
        """Open log and store, and build all parts. Raises RaftKVError; the caller may try again after NoSpace.

        If `store_damage` is not empty, it says why the member starts without its store (storage/self_repair.py).
        """
        loop = asyncio.get_running_loop()
        member = Member(config, membership, directory, loop=loop, draw_ticks=draw_ticks, store_damage=store_damage)
        self.member = member
        self.view = MemberStatusView(member)
        self._reports = MemberReports(member, self.view, lambda: self.client_port.connections_open)
        timeout_ms = REQUEST_TIMEOUT_MS + 2 * config.election_timeout_ms
        self._usage = Usage(member, self._reports.write_rates_of_others)
        self._reports.on_usage_asked = self._usage.count_for_metrics
        self.api = LocalApi(member, self.view, self._usage, timeout_ms)

        answer_budget = AnswerBudget(answer_bytes_max())
        answer_budget.shortage = lambda: member.memory.shortage
        member.service.hold_back_large_answers(answer_budget.has_room)
        etcd_server = build_etcd_server(self.api, answer_budget)
        self.client_port = self._build_client_port(etcd_server, answer_budget)
        self._health_port = build_health_port(self.view, self.metrics_text, config.limits, BrowserPolicy.of(config))

        self._queue_gauges = QueueGauges(self.api, self._is_leading)
        calls = None if etcd_server is None else etcd_server.calls
        self._metrics = Metrics(member, self.view, self._usage, self.client_port, calls, self._queue_gauges)
        self._compared_limits: LimitsInForce | None = None
        self._announced_members: Sequence[Mapping[str, Any]] = []
        self._upkeep = JobUpkeep(self.api, self._is_leading)
        self._long_ranges = LongRanges(self.api, self._reports.long_ranges_of_others)
        self._trimmer = MemoryTrimmer(time.monotonic, find_trim(), member.storage.chunk_thread)
        member.replica_loop.on_housekeeping = self._on_housekeeping

    async def start(self) -> None:
        """Open the ports and connect to the other members. Raises ConfigError if an address cannot be used."""
        member, config = self.member, self.member.config
        await member.peers.start(*config.listen_peer)
        await self.client_port.start(*config.listen)
        if config.listen_metrics:
            await self._health_port.start(*config.listen_metrics)
        member.connect_to_peers()
        member.replica_loop.start()
        self._reports.comparison.start(member.replica_loop.fail)
        member.authenticator.start()
        log.info(
            "member %s of cluster %r serves clients on %s, peers on %s",
            member.membership.name,
            member.cluster_name,
            ",".join(config.listen),
            ",".join(config.listen_peer),
        )

    async def shut_down(self, deadline: float) -> None:
        """Transfer leadership, finish the requests in flight, close all parts, and sync the data.

        `deadline` (event loop time) limits the transfer and the wait for requests.

        If the member's files have vanished from the data directory, the store stays open, because the open file may be
        the last copy of the data (lost_directory.py).
        """
        member = self.member
        self.view.closing.set()
        member.stop_cluster_search()
        self._upkeep.stop()
        self._queue_gauges.stop()
        self._long_ranges.stop()
        member.peers.announce_stop()
        member.raft.begin_shutdown()
        await self.client_port.begin_shutdown()
        # Fail the calls that wait for an event now, so that etcd clients move to other members while there is still
        # a leader. Otherwise they would wait twice: for this shutdown, and then for the new leader.
        self.api.end_waits()
        await self.client_port.finish_calls()
        await member.defragmentation.close(ShuttingDown())
        await member.replica_loop.leadership.transfer_before_stop(deadline)
        await member.replica_loop.leadership.drain(deadline)
        member.replica_loop.stop()
        member.authenticator.close()
        member.backups.close_all()
        self._reports.comparison.stop()
        await self._usage.close()
        await self._reports.close()
        self._announce_members()  # A removed member may stop before the next housekeeping.
        await self.client_port.close()
        await self._health_port.close()
        await member.peers.close()
        if member.has_lost_files():
            return
        await member.journal.stop()
        await member.storage.close(member.journal.durable_index)
        log.info("stopped")

    def metrics_text(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return self._metrics.text()

    def _build_client_port(self, etcd_server: "EtcdServer | None", answer_budget: AnswerBudget) -> ClientPort:
        """The client port with the handlers of all protocols. It does not listen yet."""
        api, config = self.api, self.member.config
        buffers = RequestBuffers(config.limits, answer_budget=answer_budget)
        browsers = BrowserPolicy.of(config, has_users=lambda: api.service.access.is_on)
        gateway = grpc_server = None
        if etcd_server is not None:
            from raftkv.server.protocols.etcd.gateway.gateway import Gateway
            from raftkv.server.protocols.etcd.grpc.keepalive import KeepaliveParams
            from raftkv.server.protocols.etcd.grpc.server import GrpcServer
            from raftkv.server.protocols.etcd.services import GATEWAY

            gateway = Gateway(etcd_server, GATEWAY, browsers)
            keepalive = KeepaliveParams(
                config.grpc_keepalive_interval_ms, config.grpc_keepalive_timeout_ms, config.grpc_keepalive_ms_min
            )
            leader_wait_ms = LEADER_WAIT_ELECTION_TIMEOUTS * config.election_timeout_ms
            grpc_server = GrpcServer(etcd_server, leader_wait_ms, keepalive, buffers.budget, buffers.time_slices)
        http_server = build_http_server(
            api.view,
            self.metrics_text,
            api.change_members,
            make_authorizer(api.authenticator, api.service),
            gateway=gateway,
            console=ConsoleLoader(api, self._reports),
            keys=HttpKeys(api, answer_budget),
            budget=buffers.budget,
            # A JSON request may be larger than a native one, because base64 turns three bytes into four.
            request_bytes_max=lambda: 2 * (api.limits.frame_bytes_max + MIB),
            browsers=browsers,
        )
        port = ClientPort(
            lambda: NativeConnection(api, buffers),
            http_server,
            config.limits,
            http2_server=grpc_server,
            tls=self.member.tls.get("client"),
            budget=buffers.budget,
        )
        port.shortage = answer_budget.shortage
        port.measure_memory = self.member.memory.measure
        # As in etcd, gRPC clients cannot connect to a new member until it has the data, so they use other members or
        # wait. Otherwise their writes would fail, because etcd's Go client retries a write only if it found no
        # connection for it.
        serve_grpc = port.factories[HTTP2]
        port.factories[HTTP2] = lambda: Refusal(b"") if api.service.no_store is NoStore.JOINING else serve_grpc()
        return port

    def _is_leading(self) -> bool:
        """Whether this member leads, and has committed an entry of its term, and so all entries of earlier leaders."""
        raft = self.member.raft
        return raft.role == LEADER and raft.committed_in_term and not self.view.is_closing

    def _on_housekeeping(self) -> None:
        member = self.member
        member.housekeeping(is_ready=lambda: self.view.readiness()[0])
        self._reports.tick(time.time())
        self._usage.tick()
        self._upkeep.tick()
        self._long_ranges.tick()
        self._log_limit_conflicts()
        self._announce_members()
        self._trimmer.tick(
            self.client_port.connections_open,
            member.storage.store.overlay_bytes,
            is_short=member.memory.shortage is not None,
        )

    def _announce_members(self) -> None:
        """Tell native clients if the members have changed, so that even an idle one can follow a move."""
        notice = self.view.members_notice()
        if notice["members"] and notice["members"] != self._announced_members:
            self._announced_members = notice["members"]
            for handler in self.client_port.handlers():
                if isinstance(handler, NativeConnection):
                    handler.send_members(notice)

    def _log_limit_conflicts(self) -> None:
        """Log conflicts between limits, at startup and after each change.

        Nothing is logged until the member is ready, because its store may have outdated limits until then.
        """
        in_force = self.member.service.limits_in_force
        if in_force is self._compared_limits or not self.view.readiness()[0]:
            return
        self._compared_limits = in_force
        for text, repair in self.view.limit_conflicts():
            log.warning("this member %s; %s", text, repair)


def build_etcd_server(api: LocalApi, answer_budget: AnswerBudget) -> "EtcdServer | None":
    """The server object behind the etcd API handlers, or None if a package of raftkv[server] is missing."""
    try:
        import hpack  # noqa: F401 - gRPC needs it

        from raftkv.server.protocols.etcd.rpc_stats import CallCounts
        from raftkv.server.protocols.etcd.server import EtcdServer
        from raftkv.server.protocols.etcd.services import KINDS
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("raftkv"):
            raise
        log.warning(
            "etcd's API is not served: %s is not installed; pip install '.[server]' in raftkv's clone", error.name
        )
        return None
    return EtcdServer(api, CallCounts(KINDS), answer_budget)
