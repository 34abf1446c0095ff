"""The machines of a run: network, disks, clocks and servers, as far as this machine supports them.

Faults that this machine does not support are skipped, and the report says why.
"""

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Callable, Final

from raftkv_jepsen.clients.base import Client, UserConnection
from raftkv_jepsen.clients.gateway import GatewayUserConnection
from raftkv_jepsen.clients.native import NativeClient, NativeUserConnection
from raftkv_jepsen.machines import compose, containers, etcd_node, etcd_program
from raftkv_jepsen.machines.cluster import SMALL_LOG, Cluster, ClusterOptions
from raftkv_jepsen.machines.disk import DiskFaultUnavailable
from raftkv_jepsen.machines.haproxy import HaproxyNetwork
from raftkv_jepsen.machines.logins import enable_authentication
from raftkv_jepsen.machines.loopdisk import LoopDisk
from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.proxies import ProxyNetwork
from raftkv_jepsen.nemesis import clocks
from raftkv_jepsen.options import COMPOSE, ETCD, HAPROXY, NAMESPACES, NATIVE, Options
from raftkv_jepsen.testbuild import bugs, clock
from raftkv_jepsen.testbuild.program import ENVIRONMENT, PROGRAM

DISK_BYTES: Final = 192 * 1024 * 1024
SMALLER_LOG: Final = {
    **SMALL_LOG,
    "RAFTKV_LIMITS_LOG_RETAINED_ENTRIES_MAX": "20",
    "RAFTKV_LIMITS_HISTORY_REVISIONS_MAX": "1000",
    "RAFTKV_SNAPSHOT_BYTES_PER_SECOND_MAX": str(4 * 1024 * 1024),
}
"""Short logs and slow snapshots: members that were away need a snapshot, faults hit its transfer, and history is
compacted under running watches.
"""
LOGINS: Final = {"RAFTKV_ALLOW_INSECURE_PEERS": "true", "RAFTKV_LIMITS_LOGIN_REFUSAL_MS": "100"}
"""Refused logins are answered after a second by default, which would dominate the plot of latencies."""
CLUSTER_NAME: Final = "jepsen"


class Testbed:
    """The `with` block creates everything and removes it at the end. The caller copies the logs before that."""

    def __init__(self, options: Options, *, wants_disks: bool, wants_clocks: bool, say: Callable[[str], None]) -> None:
        self._options = options
        self._wants_disks = wants_disks
        self._wants_clocks = wants_clocks
        self._say = say
        self._stack = ExitStack()
        self.disks: dict[str, LoopDisk] = {}
        self.clock_files: dict[str, Path] = {}
        self.no_disks = "the run has no fault that needs them"
        self.no_clocks = "the run has no fault that needs them"
        self.lacks: Callable[[], dict[str, str]] = dict
        """Groups of faults that are not available on these machines, and why. Call it while they run."""
        self.network: Network | ProxyNetwork | containers.ContainerNetwork
        self.cluster: Cluster

    def __enter__(self) -> "Testbed":
        try:
            self._build()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def _build(self) -> None:
        options = self._options
        if options.machines == COMPOSE:
            self._make_containers()
            return
        self.network = self._make_network()
        self._stack.callback(self.network.close)
        self._stack.enter_context(self.network.entered())
        self.cluster = Cluster(
            ClusterOptions(
                cluster_name=CLUSTER_NAME,
                environment=self._settings(),
                places=self.network.places(),
                node_class=self._node_class(),
                has_short_segments=False,
            )
        )
        self._stack.callback(self.cluster.close)
        if isinstance(self.network, ProxyNetwork):
            self.network.set_owners(self.cluster.owners)
        if options.bug in bugs.BUGS:
            self._plant()
        if self._wants_disks:
            self._make_disks()
        if self._wants_clocks:
            self._make_clocks()

    def _settings(self) -> dict[str, str]:
        settings = {**(SMALLER_LOG if self._options.small_log else {}), **self._options.environment}
        if self._options.login is not None:
            settings |= LOGINS | {"RAFTKV_JOIN_USER": ":".join(self._options.login)}
        return settings

    def _make_containers(self) -> None:
        """Raises ValueError when there is no Docker engine, or docker-compose.yml does not fit the options."""
        options = self._options
        if options.engine == ETCD or options.bug or options.nodes != len(compose.MEMBERS):
            raise ValueError("--machines compose has three members of raftkv: --nodes 3, no etcd, no planted bugs")
        project = compose.Project(CLUSTER_NAME, self._settings())
        self._stack.callback(project.close)
        project.create(self._say)
        self.network = network = containers.ContainerNetwork(project)
        self._stack.callback(network.close)
        node_class = partial(containers.ComposeNode, project=project, network=network)
        self.cluster = Cluster(
            ClusterOptions(
                cluster_name=CLUSTER_NAME, places=network.places(), node_class=node_class, has_short_segments=False
            )
        )
        self._stack.callback(self.cluster.close)
        for node in self.cluster.nodes:
            node.data_directory = project.data_directory(node.name) or node.data_directory
        self.no_disks, self.no_clocks = containers.NO_DISKS, containers.NO_CLOCKS
        self.lacks = partial(containers.lacks, project, network)

    def _node_class(self) -> type[Node]:
        """Raises ValueError when etcd is not installed."""
        if self._options.engine != ETCD:
            return Node
        if not etcd_program.binary():
            raise ValueError(etcd_program.NOT_INSTALLED)
        return etcd_node.EtcdNode

    def _make_network(self) -> Network | ProxyNetwork:
        """Raises ValueError when haproxy was asked for and cannot be used."""
        if self._options.machines == HAPROXY:
            if self._options.engine == ETCD:
                raise ValueError("--machines haproxy checks /readyz of raftkv: it cannot be used with --engine etcd")
            try:
                return HaproxyNetwork(self._options.nodes)
            except NamespacesUnavailable as error:
                raise ValueError(f"--machines haproxy is not available: {error}") from error
        if self._options.machines == NAMESPACES:
            try:
                return Network(self._options.nodes)
            except NamespacesUnavailable as error:
                self._say(f"no network namespaces ({error}): loopback behind TCP proxies")
        return ProxyNetwork(self._options.nodes)

    def _plant(self) -> None:
        for node in self.cluster.nodes:
            node.program = PROGRAM
            node.environment |= {bugs.PLANT: self._options.bug, **ENVIRONMENT}

    def _make_disks(self) -> None:
        try:
            for node in self.cluster.nodes:
                disk = LoopDisk(self.cluster.directory / f"{node.name}-disk", DISK_BYTES)
                self.cluster.at_close(disk.close)
                self.disks[node.name] = disk
                node.data_directory = disk.path / "data"
            self.no_disks = ""
        except DiskFaultUnavailable as error:
            self.no_disks = str(error).partition("\n")[0]
            self.disks.clear()
            for node in self.cluster.nodes:
                node.data_directory = self.cluster.directory / node.name

    def _make_clocks(self) -> None:
        if self._options.engine == ETCD:
            self.no_clocks = "a Go program does not get the time from libc"
            return
        library = clocks.find_library()
        if not library:
            self._say("the test build changes wall clocks: libfaketime is missing, or breaks Python's sleep here")
        for node in self.cluster.nodes:
            file = self.clock_files[node.name] = self.cluster.directory / f"{node.name}.clock"
            file.write_text(clocks.AS_IT_IS)
            if library:
                node.environment |= clocks.environment(library, file)
            else:
                node.program = PROGRAM
                node.environment |= {clock.FILE: str(file), **ENVIRONMENT}
        self.no_clocks = ""

    def _client_addresses(self) -> tuple[list[str], dict[str, str]]:
        """The endpoints of clients, and by name the addresses for operations that ask one particular member."""
        if isinstance(self.network, HaproxyNetwork):
            return [self.network.endpoint], self.network.member_endpoints
        addresses = {node.name: node.client_endpoint for node in self.cluster.nodes}
        return list(addresses.values()), addresses

    def make_user_connections(self) -> dict[str, Callable[[str, str], UserConnection]]:
        """The protocols that this engine supports, each with a function (user, password) -> UserConnection."""
        endpoints, addresses = self._client_addresses()
        user_connections: dict[str, Callable[[str, str], UserConnection]] = {
            "gateway": lambda user, password: GatewayUserConnection(addresses, (user, password))
        }
        if self._options.engine == NATIVE:
            user_connections["native"] = lambda user, password: NativeUserConnection(
                endpoints, addresses, CLUSTER_NAME, (user, password)
            )
        else:
            from raftkv_jepsen.clients.etcd import GrpcUserConnection

            user_connections["grpc"] = lambda user, password: GrpcUserConnection(addresses, (user, password))
        return user_connections

    def enable_authentication(self) -> None:
        """Enables authentication on the running cluster, with etcd's own calls."""
        login = self._options.login
        if login is not None:
            enable_authentication(self.cluster.nodes[0].client_endpoint, *login)
            for node in self.cluster.nodes:
                node.login = login

    def make_client(self, number: int, session: bool) -> Client:
        """Each client begins at a different member."""
        endpoints, addresses = self._client_addresses()
        first = number % len(endpoints)
        endpoints = endpoints[first:] + endpoints[:first]
        if self._options.engine != NATIVE:
            from raftkv_jepsen.clients.etcd import EtcdClient  # only these engines need grpcio

            return EtcdClient(endpoints, addresses, login=self._options.login)
        return NativeClient(endpoints, addresses, cluster_name=CLUSTER_NAME, session=session, login=self._options.login)
