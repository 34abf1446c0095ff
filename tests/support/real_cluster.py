"""Fixtures for real members: clusters that always end, and logs in every failure report."""

from pathlib import Path
from typing import Callable, Generator, Iterator

import pytest

from raftkv.common.limits import MIB
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.netns import NamespacesUnavailable, Network
from raftkv_jepsen.machines.node import Node
from raftkv_jepsen.machines.process import Process, raftkv_environment
from tests.support.processes.grpc_targets import relays
from tests.support.processes.loop_probe import LoopProbe
from tests.support.processes.terms import LONG_ELECTION_TIMEOUT

GROWTH_MAX_BYTES = 96 * MIB
ELECTION_TIMEOUT_S = 1.0

clusters_key = pytest.StashKey[list[Cluster]]()
StartCluster = Callable[..., Cluster]


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest) -> Iterator[StartCluster]:
    """Makes a cluster that is not started; all made end with the test."""
    made: list[Cluster] = []
    request.node.stash[clusters_key] = made
    is_long = request.node.get_closest_marker("long") is not None

    def make(environment: dict[str, str] | None = None, **options: object) -> Cluster:
        cluster = Cluster(ClusterOptions(environment=environment or {}, has_short_segments=not is_long, **options))
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture
def real_cluster(make_cluster: StartCluster) -> Cluster:
    """Three members on loopback, ready."""
    return make_cluster().start()


@pytest.fixture
def network() -> Iterator[Network]:
    """Three hosts in namespaces; the test runs in the clients' one."""
    try:
        network = Network(3)
    except NamespacesUnavailable as error:
        pytest.skip(f"no network namespaces: {error}")
    try:
        with network.entered():
            yield network
    finally:
        network.close()


@pytest.fixture
def separated(network: Network, make_cluster: StartCluster) -> Iterator[Cluster]:
    """Three members, each on its own host of `network`, ready."""
    cluster = make_cluster(places=network.places()).start()
    with relays([node.client_endpoint for node in cluster.nodes], cluster.directory):
        yield cluster


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    """Three members for all tests of a file; what one test does to them must not be seen by the next."""
    with Cluster() as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def healthy(shared_cluster: Cluster, request: pytest.FixtureRequest) -> Cluster:
    """The shared cluster, for tests that leave no lasting damage; each uses keys of its own.

    Members that ended or are paused are brought back.
    """
    request.node.stash[clusters_key] = [shared_cluster]
    for node in shared_cluster.nodes:
        if node.paused:
            node.resume()
    return shared_cluster.start()


@pytest.fixture(scope="module")
def shared_stable_cluster(is_timed: bool) -> Iterator[Cluster]:
    environment = {} if is_timed else LONG_ELECTION_TIMEOUT
    with Cluster(ClusterOptions(environment=environment)) as cluster:
        yield cluster


@pytest.fixture
def stable(shared_stable_cluster: Cluster, request: pytest.FixtureRequest) -> Cluster:
    """Like `healthy`, with a long election timeout. Pauses are measured with the default, so a timed test has that."""
    request.node.stash[clusters_key] = [shared_stable_cluster]
    return shared_stable_cluster.start()


@pytest.fixture
def start(healthy: Cluster, tmp_path: Path) -> Iterator[Callable[..., Process]]:
    """Starts a program that knows the shared cluster, in a process group of its own. It ends with the test."""
    started: list[Process] = []

    def begin(*words: str) -> Process:
        environment = raftkv_environment({"RAFTKV_ENDPOINTS": healthy.endpoints})
        started.append(Process(words, tmp_path / f"log{len(started)}", environment=environment))
        return started[-1]

    yield begin
    for process in started:
        process.kill()


@pytest.fixture
def victim(healthy: Cluster, is_timed: bool) -> Iterator[Node]:
    """The leader, and afterwards the proof that nothing happened to it or its cluster."""
    leader = healthy.leader()
    before = healthy.statuses()[leader.name]
    resident_before_bytes = leader.daemon.resident_bytes()
    logged_before = {node.name: len(node.daemon.log_text()) for node in healthy.nodes}
    with LoopProbe(leader) as probe:
        yield leader
    assert all(node.running for node in healthy.nodes), "a daemon ended"
    if is_timed:
        assert probe.longest_s < ELECTION_TIMEOUT_S, "it worked for so long without a heartbeat"
    with healthy.leader().connect() as connection:
        connection.put(b"still", b"serving")
        assert connection.get(b"still") == b"serving"
        term = connection.status()["term"]
    grown_bytes = leader.daemon.resident_bytes() - resident_before_bytes
    assert grown_bytes < GROWTH_MAX_BYTES, f"grew by {grown_bytes // MIB} MiB"
    logged = {node.name: node.daemon.log_text()[logged_before[node.name] :] for node in healthy.nodes}
    for name, text in logged.items():
        assert "Traceback" not in text, f"{name}:\n{text}"
    # On a busy machine a member may wait for its CPU until another takes it for gone. That is the only excuse for an
    # election.
    everything = "\n".join(logged.values())
    timed_out = "now pre_candidate" in everything and "transport.links" not in everything
    assert term == before["term"] or timed_out, f"an election was caused:\n{everything}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for cluster in item.stash.get(clusters_key, []):
            report.sections.append(("logs of the nodes", cluster.report()))
    return report
