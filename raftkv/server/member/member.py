"""The parts of one member: log, store, consensus core, service, peers, logins, backups and defragmentation.

They know nothing of client protocols. The Server (server/server.py) adds those, and starts and stops all parts.
"""

import asyncio
import contextlib
import logging
import secrets
from dataclasses import replace
from functools import partial
from typing import Callable

import raftkv
from raftkv.errors import ClusterMismatch, DiskFailure, NoSpace
from raftkv.server.config.config import DaemonConfig
from raftkv.server.config.tls import client_tls, peer_tls
from raftkv.server.host.control_group import CpuQuota
from raftkv.server.host.memory_limits import MemoryCheck
from raftkv.server.member.auth.authenticator import Authenticator
from raftkv.server.member.exposures import Exposures
from raftkv.server.member.founding import Action, FoundingWait
from raftkv.server.member.joining import wait_for_cluster
from raftkv.server.member.loop import PeerNetwork, ReplicaLoop, monotonic_ms
from raftkv.server.member.peer_registry import PeerRegistry
from raftkv.server.member.quorum_report import QuorumReporter
from raftkv.server.member.raft_trace import log_decisions
from raftkv.server.member.recent import RecentSamples
from raftkv.server.member.second_cluster import SecondClusterCheck, StandbyReason
from raftkv.server.member.startup import open_state
from raftkv.server.raft.config import RaftConfig, SavedState
from raftkv.server.raft.node import Raft
from raftkv.server.replica.reconfiguration import name_of
from raftkv.server.replica.replica import Replica
from raftkv.server.replica.service import Service
from raftkv.server.replica.system_proposals import BootstrapRecord
from raftkv.server.storage.backups import Backups
from raftkv.server.storage.damage_notes import note
from raftkv.server.storage.data_directory import DataDirectory
from raftkv.server.storage.defrag import Defragmentation
from raftkv.server.storage.directory_watch import NO_STORE, DirectoryWatch
from raftkv.server.storage.journal import WalJournal
from raftkv.server.storage.member_file import Membership, save_membership
from raftkv.server.storage.self_repair import can_redo, free_space, on_whole, put_store_aside, report_log
from raftkv.server.storage.storage import StoreDriver
from raftkv.server.support.histograms import Counters
from raftkv.server.transport.handshake import FOUNDED, SAME_NAME, UNKNOWN, Refused
from raftkv.server.transport.handshake import Identity as PeerIdentity
from raftkv.server.transport.peer_tls import PeerTls
from raftkv.server.transport.peers import PeerTransport
from raftkv.server.wal.frame import Identity
from raftkv.server.wal.wal import Wal
from raftkv.wire.exposures import PEER_PORT_OPEN
from raftkv.wire.protocol import UNCHECKED_STORE
from raftkv.wire.settings import settings_of

log = logging.getLogger("raftkv")

TICK_MS = 25


class Member:
    """The parts of a member, connected to each other. They are public: server, status and metrics use them.

    Three futures tell the server to stop this member:
    - `removed` is set when the member was removed from the cluster.
    - `rejected` is set when it has no data and was about to bootstrap a cluster that exists. It can join instead.
    - `second_cluster` is set when it must stand by, because another cluster has the same name.
    """

    def __init__(
        self,
        config: DaemonConfig,
        membership: Membership,
        directory: DataDirectory,
        *,
        loop: asyncio.AbstractEventLoop,
        draw_ticks: Callable[[int, int], int],
        store_damage: str = "",
    ) -> None:
        """If the store was damaged and the member starts without it, `store_damage` says why (self_repair.py)."""
        self.config, self.membership, self.directory = config, membership, directory
        self.cluster_name = membership.cluster_name
        self._loop = loop
        self.removed: asyncio.Future[None] = loop.create_future()
        self.rejected: asyncio.Future[None] = loop.create_future()
        self.second_cluster: asyncio.Future[StandbyReason] = loop.create_future()
        self._is_whole = False  # True once the member has been ready since this start.
        peer_port_tls, client_port_tls = peer_tls(config), client_tls(config)
        ports = {"client": client_port_tls, "peer": None if peer_port_tls is None else peer_port_tls.contexts}
        self.tls = {port: contexts for port, contexts in ports.items() if contexts is not None}
        self.exposures = Exposures(config, client_port_tls, peer_port_tls)
        self.counters = Counters()
        self.memory, self.cpu_quota = MemoryCheck(), CpuQuota(loop.time)
        wal, saved = self._open_data(store_damage)
        self._make_replica(wal, saved, draw_ticks)
        self._make_peers(peer_port_tls)
        self._make_second_cluster_check()
        self._cluster_search: asyncio.Task[None] | None = None
        if config.join and not self._has_data:
            self._set_founding(FoundingWait(membership, config.found_without, self.peers.statistics, loop.time))

        self._make_maintenance(wal)
        storage = self.storage
        self.authenticator = Authenticator(
            storage, self.service, config.limits, loop=loop, allow_insecure_peers=config.allow_insecure_peers
        )
        self.authenticator.peers_are_secure = lambda: PEER_PORT_OPEN not in self.exposures.find(has_users=True)
        self.recent = RecentSamples(self.counters, storage.watches.stats)
        self._quorum = QuorumReporter(self.raft, self.peer_registry.names, loop.time)

    def connect_to_peers(self) -> None:
        """Open the links to the other members. Call it when the peer port listens, before the replica loop starts."""
        self._network.transport = self.peers
        self.peer_registry.sync_links(self.peers)
        self.second_cluster_check.on_links_opened()
        if self.founding is not None:
            self._cluster_search = self._loop.create_task(wait_for_cluster(self.config, self.founding.on_cluster_found))
            self._check_founding()  # This may be the only initial member, which need not wait.
        elif self.second_cluster_check.must_search:
            self._cluster_search = self._loop.create_task(self.second_cluster_check.search())

    def stop_cluster_search(self) -> None:
        """Stop probing other addresses for an existing cluster.

        A member runs that search while it waits to bootstrap a cluster, and after a restore.
        """
        if self._cluster_search is not None:
            self._cluster_search.cancel()

    def housekeeping(self, is_ready: Callable[[], bool]) -> None:
        """Do the member's periodic work. `is_ready`: whether clients may use this member. Raises DiskFailure."""
        self._check_files()
        if self.founding is None:
            self._quorum.report_changes()
        else:
            self._check_founding()
        self._care_for_data(is_ready)
        self.cpu_quota.tick()
        for port in self.tls.values():
            port.reload_if_changed()
        # Until the member is ready, its store may lack the entry that has enabled authentication.
        if (has_users := self.storage.store.auth.enabled) or is_ready():
            self.exposures.log_new(has_users=has_users)
        self.second_cluster_check.check_peers()
        self.peer_registry.sync_links(self.peers)

    def has_lost_files(self) -> bool:
        """Check now whether the member's files were deleted, moved or replaced. `directory_watch.loss` has details."""
        with contextlib.suppress(DiskFailure):
            self._check_files()
        return bool(self.directory_watch.loss)

    @property
    def founding(self) -> FoundingWait | None:
        """The state of this member's wait for the other initial members before bootstrap; None if it is not waiting."""
        return self.peer_registry.founding

    # Helpers of `__init__` that create the member's parts.

    def _open_data(self, store_damage: str) -> tuple[Wal, SavedState]:
        """Open log and store. Raises RaftKVError; the caller may try again after NoSpace."""
        config, membership, directory = self.config, self.membership, self.directory
        # Create the log before the store. Otherwise a crash in between would leave a store without a log, which looks
        # as if the member had lost its log and the votes in it.
        identity = Identity(config.cluster_name, membership.node_id, config.name, membership.incarnation)
        files = directory.read_log(identity, config.limits)
        with contextlib.ExitStack() as on_error:
            self.storage = StoreDriver(
                loop=self._loop,
                store_file=directory.store_file,
                snapshots_path=directory.snapshots_path,
                limits=config.limits,
                timings=self.counters.timings,
                put_aside=partial(put_store_aside, directory) if store_damage else None,
                can_redo=partial(can_redo, files),
            )
            on_error.callback(self.storage.store.close)
            if self.storage.was_unchecked:
                note(directory.path, UNCHECKED_STORE)
            store, initial = self.storage.store, membership.initial_configuration()
            directory.check_parts(membership, files.replay.identity, store.cluster_id)
            wal, recovered, saved = open_state(
                files, identity, store, initial, config.limits, may_repair=config.self_repair, store_damage=store_damage
            )
            report_log(directory.path, recovered)
            on_error.pop_all()
        return wal, saved

    def _make_replica(self, wal: Wal, saved: SavedState, draw_ticks: Callable[[int, int], int]) -> None:
        config = self.config
        raft_config = RaftConfig(
            node_id=self.membership.node_id,
            heartbeat_ticks=max(1, config.heartbeat_ms // TICK_MS),
            election_timeout_ticks=config.election_timeout_ms // TICK_MS,
            tick_ms=TICK_MS,
            fast_failover=config.fast_failover,
            lease_reads=config.lease_reads,
            snapshot_bytes_per_tick=-(-config.snapshot_bytes_per_second_max * TICK_MS // 1000),
            clock_ms=monotonic_ms,
            limits=config.limits,
            name_of=lambda node_id: name_of(node_id, self.storage.store.members()),
            trace=log_decisions(lambda: self.peer_registry.names()),
        )
        self.raft = Raft(raft_config, saved, draw_ticks)
        self.journal = WalJournal(
            wal,
            self._loop,
            durable_index=self.raft.log.last_index,
            observe_sync_seconds=self.counters.sync_seconds.observe,
            stall_seconds_max=config.fsync_stall_ms_max / 1000,
        )
        self._network = PeerNetwork(self.membership.node_id)
        self.service = self._new_service()
        self.replica = Replica(
            raft=self.raft,
            journal=self.journal,
            network=self._network,
            state_machine=self.storage,
            limits=config.limits,
            listener=self.service,
        )
        self.replica_loop = ReplicaLoop(
            loop=self._loop,
            raft=self.raft,
            replica=self.replica,
            service=self.service,
            storage=self.storage,
            journal=self.journal,
            tick_ms=TICK_MS,
            fsync_stall_ms_max=config.fsync_stall_ms_max,
            journal_bytes_max=config.limits.pending_writes_bytes_max,
            counters=self.counters,
            memory=self.memory,
            send_probe=self._network.probe,
        )
        self.replica_loop.before_first_election = self._check_founding

    def _make_maintenance(self, wal: Wal) -> None:
        """Create the parts for backups, defragmentation and the detection of lost files."""
        storage, journal, directory = self.storage, self.journal, self.directory
        self.backups = Backups(
            storage, directory.snapshots_path, loop=self._loop, journal_durable_index=lambda: journal.durable_index
        )
        self.defragmentation = Defragmentation(
            storage,
            directory,
            loop=self._loop,
            limits=self.config.limits,
            raft=self.raft,
            journal_durable_index=lambda: journal.durable_index,
        )
        self.directory_watch = DirectoryWatch(directory, self.membership, lambda: wal.segments, self._store_version)
        journal.check_files = self.directory_watch.check_log

    def _new_service(self) -> Service:
        membership, config = self.membership, self.config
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
            raft=self.raft,
            state_machine=self.storage,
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

    def _make_peers(self, tls: PeerTls | None) -> None:
        membership = self.membership
        self.peer_registry: PeerRegistry = PeerRegistry(
            membership,
            self.directory.path,
            self.storage,
            self.raft,
            on_refused=self._on_refused,
            on_removed=self._on_removed,
            tls=tls,
        )
        identity = PeerIdentity(
            cluster_id=self.storage.store.cluster_id or membership.cluster_id,
            cluster_name=membership.cluster_name,
            node_id=membership.node_id,
            name=membership.name,
            incarnation=membership.incarnation,
            version=raftkv.__version__,
            address=self.config.advertise_peer,
        )
        self.peers = PeerTransport(
            identity, self.replica_loop, self.config.limits, check_member=self.peer_registry.check, tls=tls
        )
        self.peers.needed_message_bytes = lambda: self.storage.store.limits_in_force.peer_message_bytes
        self.peers.conflicts.explain_foreign = self.peer_registry.explain_foreign

    def _make_second_cluster_check(self) -> None:
        check = SecondClusterCheck(
            self.config,
            self.membership,
            self.directory.path,
            self.storage,
            self.raft,
            self.peers,
            standby=self.second_cluster,
            count_leaders=lambda: self.counters.leader_changes,
            now=self._loop.time,
        )
        self.second_cluster_check = check
        self.replica_loop.may_elect = check.may_elect
        self.peers.identity.phase = check.phase
        self.peers.conflicts.relation_to = check.relation_to

    # Event handlers, periodic checks, and their helpers.

    @property
    def _has_data(self) -> bool:
        """Whether this member belongs to a cluster. That can be true with an empty store, if the store was lost."""
        raft = self.raft
        return bool(
            self.storage.store.cluster_id or self.membership.cluster_id or raft.log.last_index or raft.lacks_before
        )

    def _set_founding(self, founding: FoundingWait | None) -> None:
        self.peer_registry.founding = self.replica_loop.founding = founding

    def _check_founding(self) -> None:
        """Stop waiting to bootstrap once the other initial members' answers allow it.

        If they report that the cluster already exists, join it instead.
        """
        if not self.storage.store.cluster_id:
            self.peer_registry.check_refusals(self.peers)
        if self.founding is None or self.rejected.done() or self.replica_loop.failed.done():
            return
        action, members = self.founding.decide()
        if action is Action.WAIT:
            self.founding.log_reason()
        elif action is Action.JOIN:
            self._on_refused(Refused(FOUNDED, f"The cluster exists already, according to {', '.join(members)}"))
        else:
            self.stop_cluster_search()
            self._set_founding(None)

    def _on_refused(self, refused: Refused) -> None:
        """Handle the cluster's refusal of this member: stop, or join again as a new member.

        The cluster either does not know this member, or knows it with another data directory (incarnation). A member
        without data can safely join as a new one: it has acknowledged nothing, and none of its votes was accepted.
        """
        if refused.code == SAME_NAME and not self.second_cluster_check.peers_allow_serving():
            return  # The majority may be a successor. The member then stands by, because an exit leads to a restart.
        if self._has_data or refused.code not in (UNKNOWN, FOUNDED) or not self.config.join:
            self.replica_loop.fail(ClusterMismatch(refused.message))
        elif not self.rejected.done():
            log.warning("%s. This member has no data of the cluster: it joins as a new one", refused.message)
            self.rejected.set_result(None)

    def _store_version(self) -> object:
        """The current store object, or None while a snapshot or a defragmentation is replacing the store.

        The member replaces the store file and this object together. So DirectoryWatch can tell such a replacement from
        one made by another program, which leaves the object unchanged.
        """
        if self.raft.lacks_store:
            return NO_STORE
        return None if self.storage.is_replacing or self.defragmentation.is_running else self.storage.store

    def _check_files(self) -> None:
        """Raise DiskFailure if the member's files were deleted, moved or replaced."""
        self.directory_watch.check_others()
        self.journal.check_files_if_idle()

    def _care_for_data(self, is_ready: Callable[[], bool]) -> None:
        """Save the cluster id in case the store is lost, and clean up damaged files that a self-repair has left."""
        cluster_id, path = self.storage.store.cluster_id, self.directory.path
        if cluster_id and not self.membership.cluster_id:
            # Save the cluster id outside the store, so that the member still recognizes its cluster if it loses the
            # store.
            self.membership = replace(self.membership, cluster_id=cluster_id)
            with contextlib.suppress(OSError):  # If saving fails, the next start tries again.
                save_membership(path, self.membership)
        if not self._is_whole and is_ready():
            self._is_whole = True
            self.storage.snapshot_thread.submit(on_whole, path)
        # If the disk has no room for the leader's snapshot, a damaged store may be discarded to make room. The snapshot
        # replaces that store's data anyway.
        if self.storage.lacks_room_for_snapshot:
            self.storage.snapshot_thread.submit(self.storage.put_damaged_store_aside)
        is_full = isinstance(self.service.write_block, NoSpace) and self._is_whole
        if is_full or self.storage.lacks_room_for_snapshot:
            self.storage.snapshot_thread.submit(free_space, path)

    def _on_removed(self) -> None:
        """Record the removal and stop.

        This data directory must not be used again: the member may have been replaced.
        """
        if not self.removed.done():
            log.warning("this member was removed from the cluster: stopping")
            save_membership(self.directory.path, replace(self.membership, removed=True))
            self.removed.set_result(None)
