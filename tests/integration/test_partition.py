"""Cut cables in network namespaces: who serves, who refuses, and what happens when the cable is mended."""

import asyncio
import time
from contextlib import closing

import pytest

import raftkv
from raftkv.errors import NoQuorum, RaftKVError
from raftkv.wire import commands, protocol
from raftkv_jepsen.machines.cluster import Cluster, ClusterOptions
from raftkv_jepsen.machines.native import NativeConnection
from raftkv_jepsen.machines.netns import CLIENTS, NamespacesUnavailable, Network
from raftkv_jepsen.machines.node import Node
from tests.support.cases import first_in_ci
from tests.support.processes.ledger import UNKNOWN, check_everywhere
from tests.support.processes.workload import LibraryWorkload
from tests.support.real_cluster import clusters_key
from tests.support.waiting import holds_for, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.netns]

ELECTION_TIMEOUT_MIN_S, ELECTION_TIMEOUT_MAX_S = 1.0, 2.0  # as shipped
PAUSE_S = 0.01  # between the rounds of a writer: more load while the test waits for elections proves nothing more
PUT = [commands.PUT, 0, b"refused", b"x", 0, 0]
GET = [commands.GET, 0, b"kept"]


@pytest.fixture(scope="module")
def hosts():
    """Three hosts and their members for the whole file: daemons in namespaces cost a second of CPU time
    each to start.
    """
    try:
        network = Network(3)
    except NamespacesUnavailable as error:
        pytest.skip(f"no network namespaces: {error}")
    with closing(network), network.entered(), Cluster(ClusterOptions(places=network.places())) as cluster:
        yield network, cluster


@pytest.fixture
def network(hosts):
    """All cables are whole before and after the test."""
    yield hosts[0]
    hosts[0].heal()


@pytest.fixture
def separated(hosts, network, request):
    """The members, each on its own host, ready and empty, with a leader that has no reason to step down."""
    cluster = hosts[1]
    request.node.stash[clusters_key] = [cluster]
    cluster.start()
    with raftkv.Client(cluster.endpoints, timeout=20) as kv:
        kv.delete_range(b"\0", b"\0")
    cluster.wait_applied_equal()
    # After a cut, retransmissions can make a link look slow for some seconds, and a slow leader transfers leadership.
    wait_until(lambda: not slow_links(cluster), "no link to count as slow", deadline_s=60, seen=cluster.statuses)
    return cluster


def slow_links(cluster: Cluster) -> list[dict]:
    return [each for status in cluster.statuses().values() for each in status["delays"] if each["slow"] == "link"]


def names(nodes: list[Node]) -> list[str]:
    return [node.name for node in nodes]


def term_of(node: Node) -> int:
    status = node.status()
    assert status is not None, f"{node.name} does not answer"
    return int(status["term"])


class Candidacies:
    """Whether a member ran for leader, from its log.

    Terms would not tell: a busy machine may cause an election that is no fault of the member.
    """

    def __init__(self, node):
        self._node = node
        self._seen = len(node.daemon.log_text())

    def log(self):
        return self._node.daemon.log_text()[self._seen :]

    def wait_pre_vote(self):
        wait_until(lambda: "now pre_candidate" in self.log(), f"{self._node.name} to ask for votes", seen=self.log)

    def check_none(self):
        assert "now candidate" not in self.log(), f"{self._node.name} caused an election"


def wait_no_quorum(connection: NativeConnection) -> None:
    """Until the member refuses by itself. How many ticks that takes is for the tests of the core."""

    def refused() -> bool:
        return isinstance(connection.outcome([*GET], timeout_s=10), NoQuorum)

    wait_until(refused, "the member to say no_quorum", deadline_s=10)


def test_leader_without_majority_stops_serving_and_says_so_at_once(network, separated):
    """It notices by itself; then every new request is refused in one round trip and has not happened."""
    leader = separated.leader()
    with leader.connect(timeout_s=10) as connection:
        connection.put(b"kept", b"1")
        began_s = time.monotonic()
        network.isolate(leader.name, names(separated.others(leader)))
        (pending_id,) = connection.send([commands.PUT, 0, b"pending", b"x", 0, 0])
        sent_s = time.monotonic()
        pending = commands.error_of(connection.answer(pending_id, timeout_s=10))
        assert isinstance(pending, NoQuorum)
        # On a busy machine cutting the cables may take so long that the leader knows it before it gets the put.
        assert pending.may_have_happened or sent_s > began_s + ELECTION_TIMEOUT_MIN_S / 2, "the followers got it"
        wait_no_quorum(connection)

        for request in (PUT, GET) * 10:
            (request_id,) = connection.send(request, timeout_ms=60_000)
            for _ in range(3):  # a refusal takes a few turns of the member's loop, and waits for no timer
                connection.call([protocol.PING])
            error = commands.error_of(connection.answer(request_id, timeout_s=0))
            assert isinstance(error, NoQuorum)
            assert not error.may_have_happened, "a new request is refused before anything happens"
            assert {member["name"] for member in error.details["members"]} == {"n1", "n2", "n3"}
        assert leader.http_get("/readyz")[0] == 503
        assert leader.http_get("/livez")[0] == 200
        assert connection.get(b"kept", serializable=True) == b"1", "stale reads that ask for it are still served"


def test_isolated_leader_serves_no_stale_read(network, separated):
    """Reads all the time on the wrong side: none is served once the majority has acknowledged a newer value."""
    leader = separated.leader()
    others = separated.others(leader)
    with leader.connect(timeout_s=10) as pinned:
        pinned.put(b"register", b"old")
        network.isolate(leader.name, names(others))
        with separated.leader(others).connect() as majority:
            majority.put(b"register", b"new")
        for _ in range(200):
            outcome = pinned.outcome([commands.GET, 0, b"register"])
            assert isinstance(outcome, RaftKVError), f"stale read {outcome!r}"


def test_client_of_an_isolated_leader_goes_on_at_the_majority(network, separated):
    """The clients reach everybody; only the leader has lost its peers."""
    with LibraryWorkload(separated.endpoints, pause_s=PAUSE_S) as workload:
        workload.wait_acknowledged(100)
        leader = separated.leader()
        network.isolate(leader.name, names(separated.others(leader)))
        workload.wait_acknowledged(200)  # before the calls in flight run into their timeout
        network.heal()
        leader.wait_ready()
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(separated, ledger)


def test_leader_cut_off_from_clients_too(network, separated):
    """Packets to it vanish: the client must leave a connection that only hangs."""
    with LibraryWorkload(separated.endpoints, pause_s=PAUSE_S) as workload:
        workload.wait_acknowledged(100)
        leader = separated.leader()
        network.isolate(leader.name, [*names(separated.others(leader)), CLIENTS])
        workload.wait_acknowledged(200, deadline_s=30)
        network.heal()
        leader.wait_ready()
        ledger = workload.stop()
    check_everywhere(separated, ledger)


def test_new_client_is_at_the_majority_in_the_next_round_trip(network, separated, is_timed):
    """An isolated member first in the list of endpoints costs a round trip, not a timeout."""
    leader = separated.leader()
    others = separated.others(leader)
    network.isolate(leader.name, names(others))
    separated.leader(others)
    with leader.connect(timeout_s=10) as connection:
        wait_no_quorum(connection)
    endpoints = ",".join(node.client_endpoint for node in (leader, *others))

    async def put() -> float:
        async with raftkv.connect(endpoints, timeout=10) as client:
            started_s = time.monotonic()
            await client.put(b"key", b"value")
            return time.monotonic() - started_s

    durations_s = [asyncio.run(put()) for _ in range(3)]
    if is_timed:  # a timeout on the way would be in each of them, a stall of the machine is not
        assert min(durations_s) < 1.0


def test_clients_that_cannot_reach_the_leader_are_forwarded(network, separated):
    """The members see each other; the clients see only the followers."""
    leader = separated.leader()
    network.isolate(CLIENTS, [leader.name])
    with LibraryWorkload(separated.endpoints, writers=2) as workload:
        workload.wait_acknowledged(50, deadline_s=30)
        network.heal()
        ledger = workload.stop()
    check_everywhere(separated, ledger)


@pytest.mark.long
@pytest.mark.parametrize("isolated", ["follower", "old leader"])
def test_returning_member_does_not_disturb_the_leader(network, separated, isolated):
    """Pre-vote (9.6): it comes back with the term it left with, and causes no election."""
    member = separated.leader() if isolated == "old leader" else separated.followers()[0]
    others = separated.others(member)
    candidacies = Candidacies(member)
    network.isolate(member.name, names(others))
    candidacies.wait_pre_vote()
    leader = separated.leader(others)
    term = term_of(leader)
    with leader.connect() as connection:
        connection.put(b"while-away", b"x")
        # Long enough for another election timeout at the isolated member.
        holds_for(lambda: term_of(member) <= term, "the isolated member's term", seconds=ELECTION_TIMEOUT_MAX_S)
    network.heal()
    member.wait_ready()
    candidacies.check_none()
    separated.wait_applied_equal()
    with separated.leader().connect() as connection:
        assert connection.get(b"while-away") == b"x"


@pytest.mark.parametrize("fault", first_in_ci(["leader deaf", "leader mute", "follower deaf", "follower mute"]))
def test_one_way_cut(network, separated, fault):
    """Half a cable: the cluster goes on, with a new leader where the old one cannot lead, and heals."""
    role, defect = fault.split()
    with LibraryWorkload(separated.endpoints, pause_s=PAUSE_S) as workload:
        workload.wait_acknowledged(100)
        leader = separated.leader()
        member = leader if role == "leader" else separated.others(leader)[0]
        candidacies = Candidacies(member)
        for other in names(separated.others(member)):
            sender, receiver = (other, member.name) if defect == "deaf" else (member.name, other)
            network.cut(sender, receiver)
        if role == "leader":
            separated.leader(separated.others(leader))
        elif defect == "deaf":
            candidacies.wait_pre_vote()
        workload.wait_acknowledged(200)
        candidacies.check_none()
        network.heal()
        member.wait_ready()
        workload.wait_acknowledged(100)
        ledger = workload.stop()
    assert ledger.count(UNKNOWN) == 0, ledger.errors
    check_everywhere(separated, ledger)


@pytest.mark.long
def test_flapping_link_of_a_follower(network, separated):
    """Cut and mended many times: it causes no election, nobody is lost, and it ends equal."""
    leader = separated.leader()
    follower = separated.others(leader)[0]
    candidacies = Candidacies(follower)
    with LibraryWorkload(separated.endpoints, pause_s=PAUSE_S) as workload:
        for _ in range(12):
            network.isolate(follower.name, names(separated.others(follower)))
            workload.wait_acknowledged(40)
            network.heal()
            workload.wait_acknowledged(40)
        follower.wait_ready()
        candidacies.check_none()
        ledger = workload.stop()
    check_everywhere(separated, ledger)


@pytest.mark.long
def test_isolated_members_refuse_requests_until_the_partition_heals(network, separated):
    """Three lonely members refuse; one heal later there is a leader and nothing is lost."""
    with separated.leader().connect() as connection:
        connection.put(b"kept", b"1")
    for node in separated.nodes:
        network.isolate(node.name, names(separated.others(node)))
    for node in separated.nodes:
        with node.connect(timeout_s=10) as connection:
            wait_no_quorum(connection)
            assert isinstance(connection.outcome(PUT), NoQuorum)
    network.heal()
    separated.wait_ready()
    with raftkv.Client(separated.endpoints, timeout=20) as kv:  # The first leader may still transfer its leadership.
        assert kv.get(b"kept") == b"1"
        assert kv.get(b"refused") is None
        kv.put(b"after", b"2")
