"""Creates, starts and stops the parts of one member: log, store, consensus core, service, peers and client port."""

import asyncio
import contextlib
import logging
import secrets
import time
from collections import Counter
from dataclasses import replace
from typing import Any, Callable

import raftkv
from raftkv.daemon.auth.authenticator import Authenticator
from raftkv.daemon.client_port import build_client_port, build_health_port
from raftkv.daemon.config import DaemonConfig
from raftkv.daemon.control_group import CpuQuota
from raftkv.daemon.loop import PeerNetwork, ReplicaLoop, monotonic_ms
from raftkv.daemon.member_reports import MemberReports
from raftkv.daemon.member_status import MemberStatusView
from raftkv.daemon.memory import MemoryTrimmer, find_trim
from raftkv.daemon.memory_limits import MemoryCheck
from raftkv.daemon.metrics.certificates import TlsMetrics
from raftkv.daemon.metrics.etcd_metrics import EtcdMetrics, MetricSources
from raftkv.daemon.metrics.logins import LoginMetrics
from raftkv.daemon.metrics.metrics import Counters, Gauges, Metrics
from raftkv.daemon.metrics.recent import RecentSamples
from raftkv.daemon.peer_registry import PeerRegistry
from raftkv.daemon.quorum_report import QuorumReporter
from raftkv.daemon.raft_trace import log_decisions
from raftkv.daemon.startup import reconcile
from raftkv.daemon.storage import damage_notes
from raftkv.daemon.storage.backups import Backups
from raftkv.daemon.storage.comparison import Comparison
from raftkv.daemon.storage.data_directory import DataDirectory
from raftkv.daemon.storage.defrag import Defragmentation
from raftkv.daemon.storage.journal import WalJournal
from raftkv.daemon.storage.member_file import Membership, save_membership
from raftkv.daemon.storage.self_repair import free_space, has_others, on_whole
from raftkv.daemon.storage.storage import Storage
from raftkv.daemon.tls_config import peer_tls
from raftkv.daemon.upkeep import JobUpkeep
from raftkv.errors import ClusterMismatch, ConfigError, NoSpace, Overloaded, ShuttingDown, TransferRefused
from raftkv.raft.config import RaftConfig, SavedState
from raftkv.raft.node import Raft
from raftkv.raft.state import LEARNER
from raftkv.replica.reconfiguration import read_request
from raftkv.replica.replica import Replica
from raftkv.replica.service import LACKS_STORE, LEADER, Service
from raftkv.replica.system_proposals import BootstrapRecord
from raftkv.transport.handshake import FOUNDED, UNKNOWN, Refused
from raftkv.transport.handshake import Identity as PeerIdentity
from raftkv.transport.peer_tls import PeerTls
from raftkv.transport.peers import PeerTransport
from raftkv.transport.tls import TlsContexts
from raftkv.units import NO_NODE, Index
from raftkv.wal.frame import Identity
from raftkv.wal.wal import Wal
from raftkv.wire.commands import Answer, failure
from raftkv.wire.settings import settings_of

log = logging.getLogger("raftkv")

TICK_MS = 25
CHANGE_TIMEOUT_MS = 10_000  # of a membership change over HTTP


class Member:
    """A running member. `failed` is resolved with a fatal error, `removed` when it was removed from the cluster.

    `rejected`: a majority refuses it, and it has never been part of the cluster, but could join it.
    """

    def __init__(
        self,
        config: DaemonConfig,
        membership: Membership,
        directory: DataDirectory,
        *,
        loop: asyncio.AbstractEventLoop,
        draw_ticks: Callable[[int, int], int],
    ) -> None:
        self._config = config
        self._membership, self._directory = membership, directory
        self._loop = loop
        self.removed: asyncio.Future[None] = loop.create_future()
        self.rejected: asyncio.Future[None] = loop.create_future()
        self.cluster_name = membership.cluster_name
        self._is_whole = False  # it was ready since the start
        self._tls = tls = peer_tls(config)
        self.counters = Counters()
        wal, saved = self._open_data()
        self._raft = Raft(self._raft_config(), saved, draw_ticks)
        self._journal = WalJournal(
            wal,
            loop,
            durable_index=self._raft.log.last_index,
            observe_sync_seconds=self.counters.sync_seconds.observe,
            stall_seconds_max=config.fsync_stall_ms_max / 1000,
        )
        self._network = PeerNetwork(membership.node_id)
        self._service = self._new_service()
        self._memory, self._cpu_quota = MemoryCheck(), CpuQuota(loop.time)
        self._replica_loop = self._new_replica_loop()
        self._peer_registry = PeerRegistry(
            membership,
            directory.path,
            self._storage,
            self._raft,
            on_refused=self._on_refused,
            on_removed=self._on_removed,
            tls=tls,
        )
        self._quorum = QuorumReporter(self._raft, self._peer_registry.names, loop.time)
        self._peers = PeerTransport(
            self._peer_identity(), self._replica_loop, config.limits, check_member=self._peer_registry.check, tls=tls
        )
        self.backups = Backups(
            self._storage, directory.snapshots_path, loop=loop, journal_durable_index=self._journal_durable_index
        )
        self.defragmentation = self._new_defragmentation()
        self.authenticator = self._new_authenticator(tls)
        self._view = self._new_view()
        self._reports = self._new_reports()
        self._client_port = build_client_port(
            self._service, self, self._view, config, self._change_members, self._reports
        )
        self._health_port = build_health_port(self._view, config.limits)
        self._client_port.shortage = lambda: self._memory.shortage
        self._upkeep = self._new_upkeep()
        sources = MetricSources(self._storage, self._journal, self._service, self.defragmentation)
        further = LoginMetrics(self.authenticator), TlsMetrics(self._client_port.tls, tls)
        self._view.metrics_text = EtcdMetrics(self._view, sources).join(Metrics(self.counters, self._gauges), *further)

    @property
    def _tls_ports(self) -> list[TlsContexts]:
        ports = (self._client_port.tls, None if self._tls is None else self._tls.contexts)
        return [port for port in ports if port is not None]

    @property
    def failed(self) -> "asyncio.Future[BaseException]":
        """Resolved when this member must stop."""
        return self._replica_loop.failed

    def cause_of(self, error: BaseException) -> BaseException:
        """Why this member has stopped: see Storage."""
        return self._storage.cause_of(error)

    async def start(self) -> None:
        """Listen and join the others. Raises ConfigError if an address cannot be used."""
        try:
            await self._peers.start(self._config.listen_peer)
            await self._client_port.start(self._config.listen)
            if self._config.listen_metrics is not None:
                await self._health_port.start(self._config.listen_metrics)
        except OSError as error:
            raise ConfigError(f"cannot listen: {error}") from error
        self._network.transport = self._peers
        self._peer_registry.sync_links(self._peers)
        self._replica_loop.start()
        self._comparison.start(self._replica_loop.fail)
        self.authenticator.start()
        log.info(
            "member %s of cluster %r serves clients on %s, peers on %s",
            self._membership.name,
            self.cluster_name,
            self._config.listen,
            self._config.listen_peer,
        )

    async def shut_down(self, deadline: float) -> None:
        """Transfer leadership, finish requests, close, sync. `deadline` (loop time) limits the first two."""
        self._view.closing.set()
        if self._upkeep is not None:
            self._upkeep.stop()
        self._peers.announce_stop()
        self._raft.begin_shutdown()
        await self._client_port.begin_shutdown()
        # Clients of etcd move to other members while there is still a leader, so that they wait only once.
        await self._client_port.finish_calls()
        await self.defragmentation.close(ShuttingDown())
        await self._replica_loop.leadership.transfer_before_stop(deadline)
        await self._replica_loop.leadership.drain(deadline)
        self._replica_loop.stop()
        self.authenticator.close()
        self.backups.close_all()
        self._comparison.stop()
        await self._reports.close()
        await self._client_port.close()
        await self._health_port.close()
        await self._peers.close()
        await self._journal.stop()
        await self._storage.close(self._journal.durable_index)
        log.info("stopped")

    # For the client protocols (daemon/api/native.py).

    def hello(self) -> dict[str, Any]:
        """The Hello of the native protocol."""
        return self._view.hello()

    def status(self) -> dict[str, Any]:
        """This member's row of the status."""
        return self._view.status()

    def members(self) -> list[dict[str, Any]]:
        """The member table."""
        return self._view.members()

    def move_leader(self, target: str, done: Callable[[Answer], None]) -> None:
        """Transfer leadership to a member, given by name or id. An empty `target` lets the core choose."""
        if not target:
            self._replica_loop.leadership.transfer(None, done)
            return
        for member in self._storage.store.members():
            if target in (member["name"], str(member["id"])):
                self._replica_loop.leadership.transfer(member["id"], done)
                return
        done(failure(TransferRefused(f"there is no member {target!r}")))

    async def _change_members(self, wanted: Any) -> Answer:
        """Change the membership and wait for the answer. Raises InvalidRequest."""
        answered: asyncio.Future[Answer] = self._loop.create_future()

        def on_answer(answer: Answer) -> None:
            if not answered.done():
                answered.set_result(answer)

        self._service.change_members(read_request(wanted), on_answer, CHANGE_TIMEOUT_MS)
        return await answered

    # Construction.

    def _open_data(self) -> tuple[Wal, SavedState]:
        """Open log and store. Raises RaftKVError; the caller may try again after NoSpace."""
        config, membership, directory = self._config, self._membership, self._directory
        # Create the log before the store: a store without a log means that the member has lost its votes.
        identity = Identity(config.cluster_name, membership.node_id, config.name, membership.incarnation)
        wal, recovered = directory.open_log(identity, config.limits)
        with contextlib.ExitStack() as on_error:
            on_error.callback(wal.close)
            self._storage = Storage(
                loop=self._loop,
                store_file=directory.store_file,
                snapshots_path=directory.snapshots_path,
                limits=config.limits,
                timings=self.counters.timings,
            )
            on_error.callback(self._storage.store.close)
            can_repair = config.self_repair and has_others(directory.path, membership)
            initial = membership.initial_configuration()
            saved = reconcile(wal, recovered, self._storage.store, initial, can_repair=can_repair)
            if saved.lacks_store:
                self._storage.refusal = Overloaded(LACKS_STORE)
            on_error.pop_all()
        return wal, saved

    def _journal_durable_index(self) -> Index:
        return self._journal.durable_index

    def _raft_config(self) -> RaftConfig:
        config = self._config
        return RaftConfig(
            node_id=self._membership.node_id,
            heartbeat_ticks=max(1, config.heartbeat_ms // TICK_MS),
            election_timeout_ticks=config.election_timeout_ms // TICK_MS,
            tick_ms=TICK_MS,
            fast_failover=config.fast_failover,
            lease_reads=config.lease_reads,
            snapshot_bytes_per_tick=-(-config.snapshot_bytes_per_second_max * TICK_MS // 1000),
            clock_ms=monotonic_ms,
            limits=config.limits,
            trace=log_decisions(lambda: self._peer_registry.names()),
        )

    def _new_replica_loop(self) -> ReplicaLoop:
        self._replica = replica = Replica(
            raft=self._raft,
            journal=self._journal,
            network=self._network,
            state_machine=self._storage,
            limits=self._config.limits,
            listener=self._service,
        )
        driver = ReplicaLoop(
            loop=self._loop,
            raft=self._raft,
            replica=replica,
            service=self._service,
            storage=self._storage,
            journal=self._journal,
            tick_ms=TICK_MS,
            fsync_stall_ms_max=self._config.fsync_stall_ms_max,
            journal_bytes_max=self._config.limits.pending_writes_bytes_max,
            counters=self.counters,
            memory=self._memory,
        )
        driver.before_first_election = self._check_founding
        driver.on_housekeeping = self._on_housekeeping
        self._trimmer = MemoryTrimmer(time.monotonic, find_trim(), self._storage.chunk_thread)
        return driver

    def _new_defragmentation(self) -> Defragmentation:
        return Defragmentation(
            self._storage,
            self._directory,
            loop=self._loop,
            limits=self._config.limits,
            raft=self._raft,
            journal_durable_index=self._journal_durable_index,
        )

    def _new_authenticator(self, tls: PeerTls | None) -> Authenticator:
        config = self._config
        authenticator = Authenticator(
            self._storage,
            self._service,
            config.limits,
            loop=self._loop,
            allow_insecure_peers=config.allow_insecure_peers,
        )
        authenticator.peers_are_secure = lambda: tls is not None and tls.is_mutual
        return authenticator

    def _new_view(self) -> MemberStatusView:
        membership, config = self._membership, self._config
        view = MemberStatusView(
            name=membership.name,
            cluster_name=membership.cluster_name,
            incarnation=membership.incarnation,
            endpoint=config.advertise,
            priority=config.priority,
            raft=self._raft,
            service=self._service,
            storage=self._storage,
            limits=config.limits,
        )
        view.stalled_seconds = lambda: self._replica_loop.leadership.stalled_seconds
        view.agreed_index = lambda: self._replica.digests.agreed_index
        view.loop_errors = self._replica_loop.errors
        view.conflicts = lambda: self._peer_registry.conflicts(self._peers)
        view.resources = self._resources
        view.is_outnumbered = lambda: self._peer_registry.is_outnumbered(self._peers)
        return view

    def _new_reports(self) -> MemberReports:
        self._recent = RecentSamples(self.counters, self._storage.watches.stats)
        reports = MemberReports(self._view, self._service, self._recent, loop=self._loop)
        reports.peer_statistics = self._peers.statistics
        reports.count_clients = lambda: self._client_port.connections_open
        self._comparison = Comparison(
            self._storage, self._membership.node_id, lambda: self._raft.configuration, reports.read_piece
        )
        reports.answer_piece = self._comparison.answer
        return reports

    def _new_upkeep(self) -> JobUpkeep | None:
        """None without the packages of raftkv[server]: then only workers look after jobs."""
        server = self._client_port.etcd_server
        return None if server is None else JobUpkeep(server, self._is_leading)

    def _new_service(self) -> Service:
        membership, config = self._membership, self._config
        members = [(node_id, name, address) for node_id, (name, address) in sorted(membership.peers().items())]
        record = [
            membership.node_id,
            membership.name,
            membership.incarnation,
            config.advertise,
            config.advertise_peer,
            raftkv.__version__,
            config.priority,
        ]
        return Service(
            raft=self._raft,
            state_machine=self._storage,
            forwarder=self._network,
            limits=config.limits,
            bootstrap=BootstrapRecord(
                secrets.randbits(62) or 1,
                membership.cluster_name,
                members,
                settings_of(config.limits.with_etcd_values()),
            ),
            own_record=lambda: record,
            first_read_context=secrets.randbits(48) or 1,
            draw_id=lambda: secrets.randbits(63) or 1,
        )

    def _peer_identity(self) -> PeerIdentity:
        membership = self._membership
        return PeerIdentity(
            cluster_id=self._storage.store.cluster_id or membership.cluster_id,
            cluster_name=membership.cluster_name,
            node_id=membership.node_id,
            name=membership.name,
            incarnation=membership.incarnation,
            version=raftkv.__version__,
            address=self._config.advertise_peer,
        )

    def _check_founding(self) -> None:
        if not self._storage.store.cluster_id:
            self._peer_registry.check_refusals(self._peers)

    def _on_refused(self, refused: Refused) -> None:
        """A majority refuses this member, because it knows another incarnation of it, or none.

        If it has no cluster id either, it has applied nothing, and none of its votes was accepted.
        """
        has_data = self._storage.store.cluster_id or self._raft.lacks_store
        if has_data or refused.code not in (UNKNOWN, FOUNDED) or not self._config.join:
            self._replica_loop.fail(ClusterMismatch(refused.message))
        elif not self.rejected.done():
            log.warning("%s. This member has no data of the cluster: it joins as a new one", refused.message)
            self.rejected.set_result(None)

    def _resources(self) -> dict[str, Any]:
        """What can run out, for the status."""
        try:
            free_bytes, size_bytes = self._directory.space_bytes()
            space = {"disk_free_bytes": free_bytes, "disk_size_bytes": size_bytes}
        except OSError:
            space = {}  # the log reports a broken disk
        ends = [port.not_after for port in self._tls_ports if port.not_after is not None]
        days_left = round((min(ends) - time.time()) / 86_400, 1) if ends else None
        return {
            **space,
            "certificate_days_left": days_left,
            "cpu_throttled_percent": self._cpu_quota.throttled_percent,
            "fsync_ms": self._recent.fsync_ms(),
            "damage_found": damage_notes.read(self._directory.path),
        }

    def _is_leading(self) -> bool:
        """Whether this member leads, and has applied everything of earlier leaders."""
        raft = self._raft
        return raft.role == LEADER and raft.committed_in_term and not self._view.is_closing

    def _on_housekeeping(self) -> None:
        self._quorum.report_changes()
        self._care_for_data()
        self._reports.tick(time.time())
        if self._upkeep is not None:
            self._upkeep.tick()
        self._cpu_quota.tick()
        for port in self._tls_ports:
            port.reload_if_changed()
        self._peer_registry.sync_links(self._peers)
        self._trimmer.tick(
            self._client_port.connections_open,
            self._storage.store.overlay_bytes,
            is_short=self._memory.shortage is not None,
        )

    def _care_for_data(self) -> None:
        """What a later repair needs to know, and what an earlier one has left."""
        cluster_id, path = self._storage.store.cluster_id, self._directory.path
        if cluster_id and not self._membership.cluster_id:
            # Without its store, this member still has to tell the members of its cluster from others.
            self._membership = replace(self._membership, cluster_id=cluster_id)
            with contextlib.suppress(OSError):  # the next start tries again
                save_membership(path, self._membership)
        if not self._is_whole and self._view.readiness()[0]:
            self._is_whole = True
            on_whole(path)
        is_full = isinstance(self._service.write_block, NoSpace) and not self._raft.lacks_store
        if is_full or self._storage.lacks_room_for_snapshot:
            self._storage.chunk_thread.submit(free_space, path)

    def _on_removed(self) -> None:
        """Record the removal and stop.

        This data directory must not be used again: the member may have been replaced.
        """
        if not self.removed.done():
            log.warning("this member was removed from the cluster: stopping")
            save_membership(self._directory.path, replace(self._membership, removed=True))
            self.removed.set_result(None)

    def _gauges(self) -> Gauges:
        raft, store, port = self._raft, self._storage.store, self._client_port
        try:
            disk_free_bytes, disk_size_bytes = self._directory.space_bytes()
        except OSError:  # the other metrics are needed all the more
            disk_free_bytes = disk_size_bytes = 0
        self.counters.proposals_failed = self._service.stats.failed_commands
        return Gauges(
            version=raftkv.__version__,
            cluster_name=self.cluster_name,
            node_id=raft.node_id,
            has_leader=raft.leader != NO_NODE,
            is_leader=raft.role == LEADER,
            is_learner=raft.shown_role == LEARNER,
            ready=self._view.readiness()[0],
            voters=len(raft.configuration.voters),
            learners=len(raft.configuration.learners | raft.configuration.learners_next),
            term=raft.term,
            commit_index=raft.commit_index,
            applied_index=store.applied_index,
            last_index=raft.log.last_index,
            revision=store.revision,
            proposals_pending=self._service.stats.pending_commands,
            db_size_bytes=store.db_size_bytes,
            db_size_in_use_bytes=store.db_size_in_use_bytes,
            quota_bytes=self._config.limits.quota_bytes,
            disk_free_bytes=disk_free_bytes,
            disk_size_bytes=disk_size_bytes,
            leases=len(store.leases),
            watchers=self._storage.watches.count,
            watchers_slow=self._storage.watches.lagging_count,
            waits=len(self._storage.watches.waits),
            compact_revision=store.compact_revision,
            digest_agreed_index=self._replica.digests.agreed_index,
            damage_found=len(damage_notes.read(self._directory.path)),
            diverging_members=len(self._replica_loop.divergence.mismatches()),
            client_connections=port.connections_open,
            client_connections_accepted=port.connections_accepted,
            client_connections_refused=port.connections_refused,
            client_connections_unrecognized=port.connections_unrecognized,
            peer_connections_refused=self._peers.connections_refused,
            disk_stalled_seconds=self._replica_loop.leadership.stalled_seconds,
            transfers_started=self._replica_loop.leadership.transfers_started,
            last_backup_at=self.backups.last_at,
            snapshots_made=self._storage.snapshots_made,
            snapshots_installed=self._storage.snapshots_installed,
            snapshots_damaged=self._storage.snapshots_damaged,
            snapshot_bytes_sent=self._replica.snapshot_bytes_sent,
            snapshot_bytes_received=self._replica.snapshot_bytes_received,
            problems=Counter(error.partition(":")[0] for error in self._view.errors()),
            peers=self._peers.statistics(),
        )
